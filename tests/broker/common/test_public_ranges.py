"""Which domains and networks would void a CA's name constraints."""

import subprocess
import sys
from pathlib import Path

import publicsuffixlist
import pytest

from broker.common import public_ranges
from broker.common.certfiles.root_limits import PRIVATE_DOMAINS, PRIVATE_SUBTREES
from broker.common.errors import PolicyRefusedError


@pytest.mark.parametrize(
    "domain",
    [
        *("dev", "com", "co.uk", "arpa", "in-addr.arpa", "box", "duckdns.org", "ts.net"),
        *("*.DEV", ".dev", " dev. ", "рф", "xn--p1ai", "ck", "co.ck"),
    ],
)
def test_public_suffix_is_refused(domain: str) -> None:
    with pytest.raises(PolicyRefusedError):
        public_ranges.require_limited(["lan", domain])


def test_every_top_level_domain_of_the_list_is_refused() -> None:
    lines = Path(publicsuffixlist.PSLFILE).read_text(encoding="utf-8").splitlines()
    endings = {line.rpartition(".")[2] for line in lines if line.isascii() and line[:1].isalnum()}
    assert {"za", "com"} < endings
    assert set(public_ranges.find_public_suffixes(endings)) == endings


def test_own_private_and_unknown_domains_are_allowed() -> None:
    own = ("example.dev", "example.co.uk", "me.duckdns.org", "tail1234.ts.net", "www.ck")
    assert public_ranges.find_public_suffixes((*PRIVATE_DOMAINS, *own, "homelab", "")) == ()


@pytest.mark.parametrize(
    "network",
    [
        *("0.0.0.0/0", "0.0.0.0/1", "128.0.0.0/1", "10.0.0.0/7", "192.0.0.0/4"),
        *("::/0", "::/1", "2000::/3", "2a00::/12", "::ffff:0:0/96"),
    ],
)
def test_large_part_of_the_internet_is_refused(network: str) -> None:
    with pytest.raises(PolicyRefusedError):
        public_ranges.require_limited([], ["10.0.0.0/8", network])


def test_private_networks_and_those_of_one_owner_are_allowed() -> None:
    private = [subtree for subtree in PRIVATE_SUBTREES if "/" in subtree]
    others = ("44.0.0.0/8", "203.0.113.7/32", "2001:db8::/32", "200::/7", "240.0.0.0/4")
    assert public_ranges.find_vast_networks((*private, *others)) == ()


@pytest.mark.long
def test_private_domains_do_not_load_the_list() -> None:
    program = (
        "import sys, broker.cli.__main__, broker.server.handlers\n"
        "from broker.common import public_ranges\n"
        "public_ranges.require_limited(['*.home.arpa', 'office.lan'], ['10.0.0.0/8'])\n"
        "assert 'publicsuffixlist' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
