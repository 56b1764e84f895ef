"""During a rollover, a cross-certificate lets clients trust either the old or the new root."""

import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.server.rules.pki.authority import (
    CreatedAuthority,
    build_ca_key_usage,
    create_authority,
    der_to_pem,
)
from broker.server.rules.pki.chain import get_subject_key_identifier
from broker.server.rules.pki.cross_sign import (
    cross_sign_root,
    does_root_allow_two_intermediates,
    get_required_subject_for_next_root,
)
from broker.server.rules.pki.csr import parse_csr
from tests.support.pki.factories import (
    DAY,
    create_test_ca,
    make_ca_profile,
    make_csr_der,
    make_issuer_for_ca,
    make_leaf_profile,
)

NAME = "web.home.arpa"


def reissue_root_with_legacy_path_length(created: CreatedAuthority) -> CreatedAuthority:
    """Return the CA with its root reissued with path length 1, as in earlier releases."""
    root, key = (
        x509.load_der_x509_certificate(created.root),
        load_der_private_key(created.root_key, None),
    )
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    draft = (
        x509.CertificateBuilder()
        .subject_name(root.subject)
        .issuer_name(root.subject)
        .public_key(key.public_key())
        .serial_number(root.serial_number)
        .not_valid_before(root.not_valid_before_utc)
        .not_valid_after(root.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(build_ca_key_usage(), critical=True)
        .add_extension(
            x509.SubjectKeyIdentifier(get_subject_key_identifier(created.root)), critical=False
        )
    )
    return replace(created, root=draft.sign(key, hashes.SHA256()).public_bytes(Encoding.DER))


def create_successor_ca(old: CreatedAuthority) -> tuple[CreatedAuthority, bytes]:
    """Return the CA that replaces `old` in a rollover, and its cross-certificate."""
    profile = replace(make_ca_profile(), generation=2)
    new_ca = create_authority(
        profile,
        now=wall_clock_s(),
        serials=(3, 4),
        root_subject=get_required_subject_for_next_root(old.root),
    )
    return new_ca, cross_sign_root(new_ca.root, old.root, old.root_key, 5)


def is_chain_accepted_in_tls_handshake(
    directory: Path, chain: tuple[bytes, ...], key: bytes, *roots: bytes
) -> bool:
    """Return whether a client that trusts `roots` accepts `chain` in a TLS handshake."""
    (directory / "chain.pem").write_text("".join(map(der_to_pem, chain)))
    (directory / "key.pem").write_bytes(key)
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(directory / "chain.pem", directory / "key.pem")
    client_context = ssl.create_default_context(cadata="".join(map(der_to_pem, roots)))
    one, two = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context.wrap_bio(one, two, server_side=True)
    client = client_context.wrap_bio(two, one, server_hostname=NAME)
    for _ in range(3):
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError:
                return False
    return client.version() is not None


@pytest.mark.parametrize("released", [True, False])
def test_cross_certified_chain_is_accepted_with_old_or_new_root(
    tmp_path: Path, *, released: bool
) -> None:
    old = create_test_ca(now=wall_clock_s() - DAY)
    old = reissue_root_with_legacy_path_length(old) if released else old
    assert does_root_allow_two_intermediates(old.root) is not released
    new_ca, cross = create_successor_ca(old)
    key = ec.generate_private_key(ec.SECP256R1())
    request = parse_csr(make_csr_der(key))
    now = wall_clock_s()
    profile = replace(make_leaf_profile(sans=(NAME,)), not_before=now - 60, not_after=now + DAY)
    leaf = make_issuer_for_ca(new_ca).sign_member_certificate(request, profile)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    sent = (leaf, new_ca.issuing, cross)
    for roots in ((old.root,), (new_ca.root,), (old.root, new_ca.root), (new_ca.root, old.root)):
        assert is_chain_accepted_in_tls_handshake(tmp_path, sent, secret, *roots)
    assert not is_chain_accepted_in_tls_handshake(tmp_path, sent[:2], secret, old.root)
    assert not is_chain_accepted_in_tls_handshake(
        tmp_path, sent, secret, create_test_ca(now=now - DAY).root
    )


def test_new_root_reuses_the_old_subject_only_if_the_old_root_has_path_length_1() -> None:
    old = create_test_ca()
    assert get_required_subject_for_next_root(old.root) is None
    assert (
        get_required_subject_for_next_root(reissue_root_with_legacy_path_length(old).root)
        == x509.load_der_x509_certificate(old.root).subject
    )


def test_cross_sign_with_wrong_root_key_is_rejected() -> None:
    old, other = create_test_ca(), create_test_ca()
    with pytest.raises(ValueError, match="does not match the root"):
        cross_sign_root(other.root, old.root, other.root_key, 5)


def test_cross_certificate_expires_with_old_root() -> None:
    old = create_test_ca()
    new_ca, cross = create_successor_ca(old)
    ends = [x509.load_der_x509_certificate(der).not_valid_after_utc for der in (old.root, cross)]
    assert ends[0] == ends[1] < x509.load_der_x509_certificate(new_ca.root).not_valid_after_utc
