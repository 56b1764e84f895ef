"""Check a cross-signed chain as a client would: with a TLS handshake in memory.

OpenSSL does the validation. cryptography's verifier follows the Web PKI's rules, which many private
roots break without any client objecting.
"""

import contextlib
import hashlib
import tempfile
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.display.formatting import format_date
from broker.common.errors import FileRejectedError, StorageError
from broker.common.sentences import Command
from broker.server.authority.keys.cross_certificate_status import MIN_CAPPED_LIFETIME_S
from broker.server.rules.pki.chain import encode_public_key_info
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.server.rules.pki.csr import CertificateRequest
from broker.server.rules.pki.external_constraints import ExternalChain
from broker.server.rules.pki.external_root import NEW_ROOT_HINT
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.profile import GuestProfile
from broker.wire.authority.policy import Policy

X509_V_FLAG_NO_CHECK_TIME = 0x200000
HANDSHAKE_FLIGHTS = 3


def require_external_chain_usable(
    issuer: Issuer, policy: Policy, chain: tuple[bytes, bytes], now: int, scratch: Path
) -> None:
    """Verify that a client with only the external root accepts a server certificate of the mesh.

    Args:
        issuer: Signs the test certificate.
        policy: Decides which names and lifetimes the real certificates will have.
        chain: The cross-certificates and the external root. Without the former, only the root's
            constraints and expiry are checked.
        now: Wall-clock time.
        scratch: A private directory for a temporary file.

    Raises:
        FileRejectedError: Clients would reject every certificate. The detail names the cause.
    """
    cross, root = chain
    external = ExternalChain(cross, root)
    ends_at = find_earliest_not_after(cross + root)
    if ends_at - now < min(MIN_CAPPED_LIFETIME_S, policy.leaf_lifetime_s):
        raise FileRejectedError(
            f"the chain to {external.name} expires on {format_date(ends_at)}, sooner than a new "
            "certificate would",
            hint=f"use certificates that are valid for longer, or {NEW_ROOT_HINT}",
        )
    name = external.find_permitted_dns_name(policy.names)
    if not name:
        domains = external.list_permitted_domains()
        raise FileRejectedError(
            f"the name constraints of {external.name} permit none of this mesh's domains",
            hint=(
                t"pass --domain {domains[0]} to `{Command('certmesh init')}` or "
                t"`{Command('certmesh ca reissue')}`"
            )
            if domains
            else NEW_ROOT_HINT,
        )
    if cross and (reason := _try_handshake(issuer, name, chain, scratch)):
        raise FileRejectedError(
            f"clients that trust only {external.name} would reject this mesh's certificates: "
            f"{reason}",
            hint=NEW_ROOT_HINT,
        )


def _try_handshake(issuer: Issuer, name: str, chain: tuple[bytes, bytes], scratch: Path) -> str:
    import ssl  # noqa: PLC0415 (the broker needs it for nothing else)

    cross, root = chain
    key_pem, leaf = _issue_expired_test_certificate(issuer, name)
    served = (leaf, issuer.issuing_der, *split_concatenated_der(cross))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.verify_flags |= X509_V_FLAG_NO_CHECK_TIME  # the callers check the CAs' dates
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        with tempfile.NamedTemporaryFile("w", dir=scratch) as file:
            file.write(key_pem + "".join(map(ssl.DER_cert_to_PEM_cert, served)))
            file.flush()
            server.load_cert_chain(file.name)
        client.load_verify_locations(cadata=root)
        caller = client.wrap_bio(to_client, to_server, server_hostname=name)
        callee = server.wrap_bio(to_server, to_client, server_side=True)
        for _ in range(HANDSHAKE_FLIGHTS):
            for side in (caller, callee):
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        caller.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except ssl.SSLError as error:
        return str(getattr(error, "reason", None) or error).lower().replace("_", " ")
    except OSError as error:
        raise StorageError(f"cannot write to {scratch}: {error.strerror}") from None
    return ""


def _issue_expired_test_certificate(issuer: Issuer, name: str) -> tuple[str, bytes]:
    """Return a key and a certificate. It is expired, because the journal does not record it."""
    key = ec.generate_private_key(ec.SECP256R1())
    spki = encode_public_key_info(key.public_key())
    key_hash = hashlib.sha256(spki).hexdigest()
    profile = GuestProfile(
        serial=int(key_hash[:30], 16) + 1,
        common_name="",
        sans=(name,),
        not_before=issuer.facts.not_before,
        not_after=issuer.facts.not_before + 1,
        mesh_id="0",
        guest_id="0",
        use="server",
    )
    request = CertificateRequest(key.public_key(), spki, key_hash, "", ())
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return key_pem, issuer.sign_guest_certificate(request, profile)
