"""Fuzz targets for X.509 parsers, signed statements and encrypted files, using real keys."""

import contextlib
import functools
import io
import shutil
import ssl

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.errors import BundleRejectedError, MeshError
from broker.common.units import UnixSeconds
from broker.server.cluster.backup import file
from broker.server.cluster.backup.file import (
    BackupEntryHeader,
    DecryptingReader,
    read_signed_trailer,
)
from broker.server.rules.pki import key_transfer, profile
from broker.server.rules.pki.authority import compute_sha256_fingerprint, der_to_pem, pem_to_der
from broker.server.rules.pki.backup_format import (
    MAGIC,
    TAG_BYTES,
    BackupHeader,
    ChunkCipher,
    SignedHeader,
    decrypt_backup_content_key,
    encode_trailer,
    verify_header,
)
from broker.server.rules.pki.bundle import CONTEXT, sign_bundle, verify_bundle
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.crl import (
    is_serial_listed_in_crl,
    parse_pem_crls,
    sign_crl,
    verify_crl,
)
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.key_transfer import (
    EphemeralTransferKeyPair,
    KeyTransferContext,
    collect_ca_keys_for_transfer,
    decrypt_key_material,
    encrypt_key_material,
    verify_key_material,
)
from broker.server.rules.pki.recovery_kit import format_recovery_secret, parse_recovery_secret
from broker.server.rules.pki.seal import PlaintextCAKeyMaterial, unlock_ca_keys_with_passphrase
from broker.server.rules.pki.signed_statements import (
    BEAT,
    HEAD,
    MANDATE,
    NAME,
    StatementVerifier,
    _make_domain_separation_prefix,
)
from broker.server.rules.policy import rules
from broker.server.rules.policy.rules import build_policy_allowed_host_sans, require_sans_allowed
from broker.wire.authority.policy import Policy
from broker.wire.cluster.signed_statements import (
    JournalHeadPosition,
    JournalHeadStatement,
    MemberNameStatement,
    PrimaryHeartbeat,
    RenewalAuthorization,
    SignedJournalHead,
    SignedMemberName,
    SignedPrimaryHeartbeat,
    SignedRenewalAuthorization,
)
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import SignedTrustBundle, TrustBundleContents
from tests.models.fuzz.scratch import get_scratch_dir, write_scratch_file
from tests.models.fuzz.target import FuzzTarget
from tests.support.pki import factories
from tests.support.pki.factories import MESH_ID, NOW, authority, get_shared_ca_issuer, make_csr_der
from tests.support.pki.sample_backup import KEY, SECRET, make_backup_header
from workers.enroll.key_holders import verify_trust_bundle as read_bundle
from workers.gateway import peer_identity
from workers.gateway.peer_identity import decode_peer_certificate

POLICY = Policy(names=("*.home.arpa", "*.home.internal"), networks=factories.NETWORKS)
DOMAIN = "home.internal"
BINDING = KeyTransferContext(mesh_id=MESH_ID, sender="1a" * 32, recipient="2b" * 32, term=3)


def parse_check_and_lint_csr(der: bytes) -> None:
    """Process a CSR as the broker does: parse it, check the policy, and lint the result."""
    found = parse_csr(der)
    rules.describe_approver_warnings(POLICY, "10.0.0.9", found.sans)
    sans = build_policy_allowed_host_sans(POLICY, "web", DOMAIN, ("10.0.0.9",), found.sans)
    require_sans_allowed(POLICY, DOMAIN, sans)
    profile.lint_member_certificate(
        factories.make_leaf_profile(sans=sans), get_shared_ca_issuer().facts
    )


def _build_csr_seed_inputs() -> tuple[bytes, ...]:
    return (
        make_csr_der(),
        make_csr_der(ed25519.Ed25519PrivateKey.generate(), algorithm=None),
        make_csr_der(rsa.generate_private_key(65_537, 2048)),
        make_csr_der(ec.generate_private_key(ec.SECP384R1())),
        make_csr_der(extensions=[x509.BasicConstraints(ca=False, path_length=None)]),
    )


@functools.cache
def _make_statement_verifier() -> StatementVerifier:
    return StatementVerifier(authority().issuing, MESH_ID)


def _fuzz_primary_heartbeat(data: bytes) -> None:
    _make_statement_verifier().verify_leader_heartbeat(
        SignedPrimaryHeartbeat(
            data, get_shared_ca_issuer().sign(_make_domain_separation_prefix(BEAT) + data)
        )
    )


def _fuzz_journal_head_statement(data: bytes) -> None:
    _make_statement_verifier().verify_journal_head(
        SignedJournalHead(
            data, get_shared_ca_issuer().sign(_make_domain_separation_prefix(HEAD) + data)
        )
    )


def _fuzz_signed_host_name_statement(data: bytes) -> None:
    _make_statement_verifier().verify_host_name_statement(
        SignedMemberName(
            data, get_shared_ca_issuer().sign(_make_domain_separation_prefix(NAME) + data)
        )
    )


def _fuzz_renewal_mandate(data: bytes) -> None:
    """Sign `data` with the CA key and verify it as a renewal authorization statement."""
    _make_statement_verifier().verify_renewal_authorization(
        SignedRenewalAuthorization(
            data, get_shared_ca_issuer().sign(_make_domain_separation_prefix(MANDATE) + data)
        )
    )


def _fuzz_signed_head_envelope(data: bytes) -> None:
    _make_statement_verifier().verify_journal_head(decode_untagged_struct(data, SignedJournalHead))


def _make_journal_head_statement() -> JournalHeadStatement:
    return JournalHeadStatement(
        MESH_ID, JournalHeadPosition(3, 41, "00" * 32, "nas", UnixSeconds(NOW))
    )


def _make_signed_journal_head() -> bytes:
    raw = encode_untagged_struct(_make_journal_head_statement())
    return encode_untagged_struct(
        SignedJournalHead(
            raw, get_shared_ca_issuer().sign(_make_domain_separation_prefix(HEAD) + raw)
        )
    )


def _make_trust_bundle_body() -> TrustBundleContents:
    return TrustBundleContents(
        mesh_id=MESH_ID,
        pin=compute_sha256_fingerprint(authority().root),
        head=_make_journal_head_statement().head,
        bundle_sequence=40,
        key_holders=(),
        revoked_serials=("0a",),
        revoked_members=("0b",),
        roots=(authority().root,),
        issuers=(authority().issuing,),
    )


def _verify_signed_bundle(signed: SignedTrustBundle) -> None:
    pin = compute_sha256_fingerprint(authority().root)
    with contextlib.suppress(BundleRejectedError):
        # The check that a joining node runs.
        read_bundle(encode_untagged_struct(signed), authority().root, NOW)
    verify_bundle(signed, root=authority().root, pin=pin, mesh_id=MESH_ID, now=NOW)


def _fuzz_trust_bundle(data: bytes) -> None:
    _verify_signed_bundle(decode_untagged_struct(data, SignedTrustBundle))


def _fuzz_validly_signed_bundle_body(data: bytes) -> None:
    _verify_signed_bundle(
        SignedTrustBundle(
            data, get_shared_ca_issuer().issuing_der, get_shared_ca_issuer().sign(CONTEXT + data)
        )
    )


def _fuzz_bundle_issuing_certificate(data: bytes) -> None:
    raw = encode_untagged_struct(_make_trust_bundle_body())
    _verify_signed_bundle(SignedTrustBundle(raw, data, get_shared_ca_issuer().sign(CONTEXT + raw)))


def _fuzz_crl(data: bytes) -> None:
    is_serial_listed_in_crl(data, 10)
    verify_crl(data, authority().issuing, NOW)


def _make_sample_crl() -> bytes:
    return sign_crl(get_shared_ca_issuer(), [(10, NOW)], number=4, now=NOW, next_update=NOW + 9000)


def _make_sample_crl_pem() -> bytes:
    found = x509.load_der_x509_crl(_make_sample_crl())
    return found.public_bytes(Encoding.PEM) * 2


def _sample_leaf_certificate() -> bytes:
    return get_shared_ca_issuer().sign_member_certificate(
        parse_csr(make_csr_der()), factories.make_leaf_profile()
    )


def _fuzz_certificate(data: bytes) -> None:
    with contextlib.suppress(MeshError, ssl.SSLError):
        pem_file = write_scratch_file(ssl.DER_cert_to_PEM_cert(data).encode(), "peer.pem")
        # Decode the certificate as a handshake would, using a helper meant for CPython's own tests.
        decode = ssl._ssl._test_decode_cert  # type: ignore[attr-defined]
        peer_identity.read_from_certificate(
            data, decode_peer_certificate(lambda: decode(str(pem_file))), "10.0.0.9"
        )
    parse_der_certificate(data)


def _fuzz_pem(data: bytes) -> None:
    pem_to_der(data.decode("latin-1"))


@functools.cache
def _get_key_transfer_key_pair() -> EphemeralTransferKeyPair:
    return key_transfer.generate_ephemeral_key_pair()


def _fuzz_ca_key_package_decryption(data: bytes) -> None:
    decrypt_key_material(data, _get_key_transfer_key_pair(), BINDING)


def _make_encrypted_ca_key_package() -> bytes:
    return encrypt_key_material(
        decode_untagged_struct(_make_encoded_ca_key_material(), PlaintextCAKeyMaterial),
        _get_key_transfer_key_pair().public,
        BINDING,
    )


@functools.cache
def _make_encoded_ca_key_material() -> bytes:
    sealed = factories.make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(sealed, factories.PASSPHRASE)
    root, issuing = authority().root, authority().issuing
    return encode_untagged_struct(
        collect_ca_keys_for_transfer(sealed, opened, root=root, issuing=issuing)
    )


def _fuzz_decrypted_key_material(data: bytes) -> None:
    material = decode_untagged_struct(data, PlaintextCAKeyMaterial)
    verify_key_material(
        material, pin=compute_sha256_fingerprint(authority().root), mesh_id=MESH_ID, now=NOW
    )


def _fuzz_backup_file(data: bytes) -> None:
    signed, _ = read_signed_trailer(write_scratch_file(data, "some.cmbak"))
    decrypt_backup_content_key(verify_header(signed), SECRET)


def _make_sample_backup_file() -> bytes:
    sealed = ChunkCipher(KEY).encrypt_chunk(b"\x00\x00\x00\x01x", last=True)
    return MAGIC + sealed + encode_trailer(_sign_backup_header(_sample_backup_header()))


def _sample_backup_header() -> BackupHeader:
    made = make_backup_header()
    fields = {name: getattr(made, name) for name in BackupHeader.__struct_fields__}
    chain = {"root": authority().root, "issuing": authority().issuing}
    return BackupHeader(**{**fields, **chain, "pin": compute_sha256_fingerprint(authority().root)})


def _sign_backup_header(made: BackupHeader) -> SignedHeader:
    raw = encode_untagged_struct(made)
    return SignedHeader(raw, get_shared_ca_issuer().sign(b"certmesh backup 1\x00" + raw))


def _fuzz_backup_header(data: bytes) -> None:
    signed = SignedHeader(data, get_shared_ca_issuer().sign(b"certmesh backup 1\x00" + data))
    decrypt_backup_content_key(verify_header(signed), SECRET)


def fuzz_backup_content(data: bytes) -> None:
    """Encrypt `data` with a valid key and unpack it. No file may escape the target directory."""
    outer = get_scratch_dir() / "restore"
    destination = outer / "deep" / "unpacked"
    destination.mkdir(mode=0o700, parents=True)
    source = io.BytesIO(ChunkCipher(KEY).encrypt_chunk(data, last=True))
    try:
        file.extract_backup_files(
            DecryptingReader(source, ChunkCipher(KEY), len(data) + TAG_BYTES), destination
        )
    finally:
        stray = {path for path in outer.rglob("*") if destination not in (path, *path.parents)}
        shutil.rmtree(outer)
        assert stray == {destination.parent}, stray


def encode_backup_entry(name: str, content: bytes) -> bytes:
    """Return one file encoded as an entry of the backup stream."""
    digest = hashes.Hash(hashes.SHA256())
    digest.update(content)
    raw = encode_untagged_struct(BackupEntryHeader(name, len(content), digest.finalize()))
    return len(raw).to_bytes(4) + raw + content


def _fuzz_recovery_kit(data: bytes) -> None:
    parse_recovery_secret(data.decode(errors="surrogateescape"))


PKI_TARGETS = (
    FuzzTarget("csr", parse_check_and_lint_csr, _build_csr_seed_inputs, bytes_max=70_000),
    FuzzTarget(
        "beat",
        _fuzz_primary_heartbeat,
        lambda: (encode_untagged_struct(PrimaryHeartbeat(MESH_ID, "nas", 3, 7)),),
        "msgpack",
    ),
    FuzzTarget(
        "head",
        _fuzz_journal_head_statement,
        lambda: (encode_untagged_struct(_make_journal_head_statement()),),
        "msgpack",
    ),
    FuzzTarget(
        "name-statement",
        _fuzz_signed_host_name_statement,
        lambda: (encode_untagged_struct(MemberNameStatement(MESH_ID, "0a", "nas", 3, 9)),),
        "msgpack",
    ),
    FuzzTarget(
        "mandate",
        _fuzz_renewal_mandate,
        lambda: (
            encode_untagged_struct(
                RenewalAuthorization(MESH_ID, "nas", "web", "0a", 3, UnixSeconds(NOW))
            ),
        ),
        "msgpack",
    ),
    FuzzTarget(
        "signed-head", _fuzz_signed_head_envelope, lambda: (_make_signed_journal_head(),), "msgpack"
    ),
    FuzzTarget(
        "bundle",
        _fuzz_trust_bundle,
        lambda: (
            encode_untagged_struct(sign_bundle(get_shared_ca_issuer(), _make_trust_bundle_body())),
        ),
        "msgpack",
    ),
    FuzzTarget(
        "bundle-inside",
        _fuzz_validly_signed_bundle_body,
        lambda: (encode_untagged_struct(_make_trust_bundle_body()),),
        "msgpack",
    ),
    FuzzTarget("bundle-issuing", _fuzz_bundle_issuing_certificate, lambda: (authority().issuing,)),
    FuzzTarget("crl", _fuzz_crl, lambda: (_make_sample_crl(),), expected_errors=(ValueError,)),
    FuzzTarget(
        "crl-pem",
        parse_pem_crls,
        lambda: (_make_sample_crl_pem(),),
        "text",
        expected_errors=(ValueError,),
    ),
    FuzzTarget(
        "certificate",
        _fuzz_certificate,
        lambda: (_sample_leaf_certificate(), authority().root, authority().issuing),
        expected_errors=(ValueError,),
    ),
    FuzzTarget("pem", _fuzz_pem, lambda: (der_to_pem(authority().root).encode(),), "text"),
    FuzzTarget(
        "key-package",
        _fuzz_ca_key_package_decryption,
        lambda: (_make_encrypted_ca_key_package(), bytes(48)),
    ),
    FuzzTarget(
        "key-material",
        _fuzz_decrypted_key_material,
        lambda: (_make_encoded_ca_key_material(),),
        "msgpack",
    ),
    FuzzTarget("backup", _fuzz_backup_file, lambda: (_make_sample_backup_file(),)),
    FuzzTarget(
        "backup-header",
        _fuzz_backup_header,
        lambda: (encode_untagged_struct(_sample_backup_header()),),
        "msgpack",
    ),
    FuzzTarget(
        "backup-content",
        fuzz_backup_content,
        lambda: (
            encode_backup_entry("ledger.db", b"x" * 99)
            + encode_backup_entry("ca/keys.sealed", b"y"),
        ),
        bytes_max=65_536,
    ),
    FuzzTarget(
        "kit",
        _fuzz_recovery_kit,
        lambda: (format_recovery_secret(SECRET).encode(),),
        "text",
        bytes_max=65_536,
    ),
)
