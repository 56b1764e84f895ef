"""Mutated CSRs and roots are accepted or rejected with a reason, never with a traceback.

Most mutants are signed again, so that they get past the signature check. To try more, set
TEST_MUTANTS and TEST_SEED.
"""

import contextlib
import os
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.certfiles.ber import read_element
from broker.common.certfiles.certificate_formats import get_csr_names
from broker.common.certfiles.describe import describe_file
from broker.common.certfiles.loader import load_pki_file
from broker.common.errors import CSRRejectedError, FileRejectedError
from broker.server.rules.pki.csr import parse_csr
from broker.wire.authority.ca import CAInfoView, GetCAInfo
from broker.wire.ids import Service
from tests.support.mesh import external_root_helpers as roots
from tests.support.mesh.ca_lifetime_helpers import issue_server_certificate
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.pki.factories import make_csr_der
from tests.support.pki.firmware_csrs import NAME, build_firmware_infos, sequence, sign_info, tlv

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error")]

SEED = int(os.environ.get("TEST_SEED", "1"))
MUTANTS = int(os.environ.get("TEST_MUTANTS", "400"))
TAGS = (1, 2, 3, 4, 5, 6, 12, 19, 20, 22, 23, 24, 28, 30, 0x30, 0x31, 0x81, 0x82, 0x87, 0xA0, 0xA4)
OCTET_STRING, CONSTRUCTED = 4, 0x20


def mutate(der: bytes, rng: random.Random) -> bytes:
    """Change one element somewhere in `der`, keeping the lengths around it correct."""
    element = read_element(der)
    children = []
    if element.tag & CONSTRUCTED or element.tag == OCTET_STRING:
        with contextlib.suppress(ValueError):
            children = [child.raw for child in element.list_children()]
    if children and rng.random() < 0.93:
        (index,) = rng.choices(range(len(children)), [min(len(raw), 60) for raw in children])
        children[index] = mutate(children[index], rng)
        return tlv(element.tag, *children)
    changed = bytearray(element.content or b"\0")
    changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    return rng.choice(
        (
            *[tlv(element.tag, changed)] * 4,
            tlv(rng.choice(TAGS), element.content),
            tlv(element.tag, rng.randbytes(rng.choice((0, 1, 4, 70)))),
            tlv(element.tag, element.content * 2),
            der * 2,
            b"",
        )
    )


def generate_mutants(
    seeds: Sequence[bytes], sign: Callable[[bytes], bytes], count: int
) -> Iterator[bytes]:
    rng = random.Random(SEED)
    for _ in range(count):
        seed = rng.choice(seeds)
        mutant = mutate(sign(seed), rng) if rng.random() < 0.15 else sign(mutate(seed, rng))
        print(f"seed {SEED}: {mutant.hex()}")  # noqa: T201 (the last line reproduces a failure)
        yield mutant


def test_mutated_csrs_never_cause_a_traceback(make_mesh: MakeMesh) -> None:
    atlas, accepted = make_mesh()["atlas"], 0
    seeds = [
        *build_firmware_infos().values(),
        x509.load_der_x509_csr(make_csr_der()).tbs_certrequest_bytes,
    ]
    for mutant in generate_mutants(seeds, sign_info, MUTANTS):
        with contextlib.suppress(CSRRejectedError):
            parse_csr(mutant)
        with contextlib.suppress(FileRejectedError):
            contents = load_pki_file(mutant, "dev.csr")
            get_csr_names(contents.request())
            describe_file(contents, None, 0)
        with contextlib.suppress(CSRRejectedError):
            issue_server_certificate(atlas, "dev", NAME, csr=mutant or b"\0")
            accepted += 1
    assert 0 < accepted < MUTANTS


def sign_root(tbs: bytes) -> bytes:
    signature = roots.ROOT_KEY.sign(tbs, ec.ECDSA(hashes.SHA256()))
    return sequence(tbs, bytes.fromhex("300a06082a8648ce3d040302"), tlv(3, b"\0", signature))


def list_root_seeds(path_length: int | None) -> list[bytes]:
    basic = x509.BasicConstraints(ca=True, path_length=path_length)
    usage = x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH])
    home_arpa = x509.NameConstraints([x509.DNSName("home.arpa")], None)
    certificates = (roots.make_root([basic, more]) for more in (usage, home_arpa, roots.NO_IPV4))
    return [x509.load_der_x509_certificate(der).tbs_certificate_bytes for der in certificates]


def test_mutated_roots_never_cause_a_traceback_in_ca_install(make_mesh: MakeMesh) -> None:
    atlas, accepted = make_mesh()["atlas"], 0
    for mutant in generate_mutants(list_root_seeds(None), sign_root, MUTANTS):
        with contextlib.suppress(FileRejectedError):
            roots.install_root(atlas, *load_pki_file(mutant, "old.crt").chain())
            atlas.ask(Service.CONSOLE, GetCAInfo(), CAInfoView)
            roots.issue(atlas, "tv", "tv.home.arpa", "10.0.0.7")
            accepted += 1
    assert 0 < accepted < MUTANTS


def test_mutated_roots_never_cause_a_traceback_in_init(home: Path) -> None:
    """`init` accepts or cleanly rejects mutations of an external root with a path length of 0.

    Under such a root, the mesh's CAs also reuse the root's subject.
    """
    accepted, count = 0, MUTANTS // 4
    for number, mutant in enumerate(generate_mutants(list_root_seeds(0), sign_root, count)):
        with contextlib.suppress(FileRejectedError):
            roots.init_under_root(home / str(number), mutant, roots.ROOT_KEY_DER * (number % 2))
            accepted += 1
    assert 0 < accepted < count
