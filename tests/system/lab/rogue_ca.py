"""A rogue CA that copies the mesh's name and ID but has a different root key."""

from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.bundle import sign_bundle
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.profile import LeafProfile
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import SignedTrustBundle, TrustBundleContents
from broker.wire.node import Membership
from tests.support.lab.host import LabHost
from tests.support.pki.factories import (
    create_test_ca,
    make_ca_profile,
    make_csr_der,
    make_issuer_for_ca,
)

DAY_S = 86_400
SEQUENCE_OFFSET = 10_000


class RogueCA:
    """Signs certificates and bundles while posing as the CA of the victim's mesh."""

    def __init__(self, victim: LabHost) -> None:
        known = self._membership = read_host_membership(victim)
        profile = replace(make_ca_profile(), mesh_id=known.mesh_id, mesh_name=known.mesh_name)
        self._victim = victim
        self._issuer = make_issuer_for_ca(create_test_ca(profile, wall_clock_s()))

    def forge_certificate_and_key(self, directory: Path) -> Path:
        """Write a forged certificate and key for the victim's name and address to `directory`."""
        host, membership = self._victim, self._membership
        key, now = ec.generate_private_key(ec.SECP256R1()), wall_clock_s()
        profile = LeafProfile(
            serial=SEQUENCE_OFFSET,
            host=host.name,
            sans=(membership.server_name, host.address),
            not_before=now - 60,
            not_after=now + DAY_S,
            mesh_id=membership.mesh_id,
            member_id=membership.member_id,
        )
        leaf = self._issuer.sign_member_certificate(
            parse_csr(make_csr_der(key, common_name=host.name)), profile
        )
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "fullchain.pem").write_text(
            der_to_pem(leaf) + der_to_pem(self._issuer.issuing_der)
        )
        plain = (Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        (directory / "key.pem").write_bytes(key.private_bytes(*plain))
        return directory

    def forge_trust_bundle(self, authentic: bytes) -> bytes:
        """Return a copy of an authentic bundle with a higher sequence, signed by the rogue CA."""
        body = decode_untagged_struct(
            decode_untagged_struct(authentic, SignedTrustBundle).body, TrustBundleContents
        )
        newer = msgspec.structs.replace(
            body, bundle_sequence=body.bundle_sequence + SEQUENCE_OFFSET
        )
        return encode_untagged_struct(sign_bundle(self._issuer, newer))


def read_host_membership(host: LabHost) -> Membership:
    """Read the host's membership.json."""
    return msgspec.json.decode((host.home / "membership.json").read_bytes(), type=Membership)
