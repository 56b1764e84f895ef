"""Validation of host names and SANs, which end up in paths, logs and certificates."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common.errors import NameNotAllowedError
from broker.common.settings.sections import DEFAULT_NETWORKS
from broker.server.rules.policy.names import (
    build_host_san_list,
    filter_addresses_in_networks,
    is_permitted_san,
    make_tls_server_name,
    validate_host_name_syntax,
)
from broker.wire.hostname import DEFAULT_NAMES, is_dns_name

INVALID_HOSTS = [
    "",
    ".",
    "..",
    "../x",
    "a/b",
    "a\\b",
    "nas\n",
    "na\ns",
    "na\x00s",
    "*",
    "*.local",
    "-rf",
    "nas-",
    "nas.",
    ".nas",
    "NAS",
    "nas nas",
    "näs",
    "a" * 64,
    "a." * 126 + "ab",
    "<img>",
    "${x}",
    "nas;rm",
    "10.1.2.3",
    "1.2",
    "nas.7",
    "fd00::7",
]


@pytest.mark.parametrize("text", INVALID_HOSTS)
def test_invalid_host_name_is_rejected(text: str) -> None:
    """Invalid host names must never reach a file path or a log line."""
    with pytest.raises(NameNotAllowedError) as caught:
        validate_host_name_syntax(text)
    assert caught.value.hint


@pytest.mark.parametrize(
    "text", ["nas", "pi-4", "a", "0", "x" * 63, "nas.home.arpa", "a." * 126 + "a"]
)
def test_valid_host_name_is_returned_unchanged(text: str) -> None:
    assert validate_host_name_syntax(text) == text


@given(st.text(max_size=300))
def test_accepted_host_name_is_safe_as_file_name(text: str) -> None:
    """No accepted name can escape its directory or break a log line."""
    try:
        name = validate_host_name_syntax(text)
    except NameNotAllowedError:
        assert not is_dns_name(text)
        return
    assert is_dns_name(text)
    assert "/" not in name
    assert ".." not in name
    assert name.isascii()
    assert name.isprintable()
    assert 0 < len(name) <= 253
    assert not name.startswith("-")


def test_server_name_appends_mesh_domain_to_single_label_host() -> None:
    assert make_tls_server_name("nas", "home.internal") == "nas.home.internal"
    assert make_tls_server_name("nas.home.arpa", "home.internal") == "nas.home.arpa"


def test_granted_sans_contain_no_single_label_name() -> None:
    sans = build_host_san_list("nas", "home.internal", ["10.0.0.7"], ["files.home.arpa"])
    assert sans == ("nas.home.internal", "nas.local", "files.home.arpa", "10.0.0.7")


@pytest.mark.parametrize(
    "san",
    ["evil.com", "local", "*.local", "8.8.8.8", "nas", "a..local", "xlocal", "mail.local.evil.com"],
)
def test_san_outside_policy_is_not_permitted(san: str) -> None:
    assert not is_permitted_san(san, names=DEFAULT_NAMES, networks=DEFAULT_NETWORKS)


def test_addresses_are_matched_by_network_and_family() -> None:
    assert is_permitted_san("fd00::1", names=(), networks=DEFAULT_NETWORKS)
    assert not is_permitted_san("2001:db8::1", names=(), networks=DEFAULT_NETWORKS)
    assert filter_addresses_in_networks(
        ["10.1.2.3", "8.8.8.8", "x", "::ffff"], DEFAULT_NETWORKS
    ) == ("10.1.2.3",)
