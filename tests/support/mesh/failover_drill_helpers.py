"""An on-disk mesh with a standby and a member, for testing failover and expiry drills."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from broker.cli.node.external_root import ExternalRoot
from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.server.authority.keys.vault import load_ca_key_directory, read_key_slot_secret
from broker.server.authority.signing.issue import issue_and_verify_test_certificate
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.seal import unlock_ca_keys_with_credential_file
from broker.server.subcommands.create import create_mesh
from broker.wire.ids import Role
from broker.wire.journal.facts import (
    AnyFact,
    CertificateDeploymentReported,
    CertificateIssued,
    MemberJoined,
)
from broker.wire.node import NodeEndpoint
from tests.support.mesh.mesh_params import create_mesh_params

PASSPHRASE = "thickness islamic barman banknote"
SETTINGS = """\
[node]
name = "atlas"
[listen]
enroll = "127.0.0.1:7642"
mesh = "127.0.0.1:7643"
[ca]
kdf_memory = 8388608
kdf_passes = 1
"""


@dataclass
class FailoverDrillTestMesh:
    """The home directory of primary `atlas`, optionally with standby `nas` and member `pi`."""

    paths: Paths
    settings: Settings

    @classmethod
    def create(
        cls, home: Path, *, credential: bool = True, outside: ExternalRoot | None = None
    ) -> FailoverDrillTestMesh:
        """Create a mesh named `home`. The primary has no certificate of its own yet."""
        home.mkdir(parents=True, exist_ok=True)
        (home / "certmesh.toml").write_text(SETTINGS)
        settings = parse_settings(tomllib.loads(SETTINGS), "drill settings")
        paths = resolve_node_paths(home / "certmesh.toml", settings)
        paths.log.mkdir(exist_ok=True)
        paths.run.mkdir(exist_ok=True)
        params = create_mesh_params("home", PASSPHRASE, settings=settings, credential=credential)
        if outside is not None:
            params = replace(params, outside=outside.certificates, outside_key=outside.key)
        create_mesh(settings, paths, params)
        return cls(paths, settings)

    @classmethod
    def create_with_members(cls, home: Path) -> FailoverDrillTestMesh:
        """Create a mesh with a standby and a member that have certificates."""
        mesh = cls.create(home)
        mesh.enroll("nas", "aa" * 16, "standby")
        mesh.enroll("pi", "bb" * 16)
        return mesh

    def enroll(self, host: str, member_id: str, role: Role = "member") -> None:
        """Record a new member and its first certificate in the ledger."""
        endpoint = NodeEndpoint(host, ("127.0.0.1",), 7642, 7643, f"{host}.home.internal")
        self.write(
            MemberJoined(
                member_id=member_id,
                host=host,
                sans=(f"{host}.home.internal",),
                role=role,
                endpoint=endpoint,
                method="invite",
            )
        )
        self.record_certificate_in_ledger(host)

    def record_certificate_in_ledger(
        self, host: str, lifetime_s: int = 60
    ) -> CertificateDeploymentReported:
        """Record a certificate for `host` and return the journal record that marks it as installed.

        `lifetime_s` applies only to the ledger row, not to the certificate itself.
        """
        ledger = self.open()
        try:
            member, mesh = ledger.member_by_host(host), ledger.mesh()
        finally:
            ledger.close()
        assert member is not None
        assert mesh is not None
        issued = issue_and_verify_test_certificate(self.load_issuer(), mesh, member, wall_clock_s())
        fields = {name: getattr(issued, name) for name in CertificateIssued.__struct_fields__}
        self.write(
            CertificateIssued(**{**fields, "not_after": UnixSeconds(wall_clock_s() + lifetime_s)})
        )
        return CertificateDeploymentReported(member.member_id, issued.serial, "installed", "")

    def record_long_lived_certificates(self) -> None:
        """Record a 29-day certificate in the ledger for every host, including the primary."""
        for host in ("atlas", "nas", "pi"):
            self.write(self.record_certificate_in_ledger(host, lifetime_s=29 * 86_400 + 600))

    def load_issuer(self) -> Issuer:
        """Return the issuing CA with its key decrypted."""
        vault, credential = (
            load_ca_key_directory(self.paths.authority),
            read_key_slot_secret(self.paths.ca_unlock_secret_file),
        )
        assert vault is not None
        assert credential is not None
        opened = unlock_ca_keys_with_credential_file(vault.sealed, credential)
        return Issuer.open(root=vault.root, issuing=vault.issuing, issuing_key=opened.issuing_key)

    def open(self) -> Ledger:
        """Open the live ledger, as the broker does."""
        return Ledger.open(self.paths.ledger, node="atlas")

    def write(self, *facts: AnyFact) -> None:
        """Append journal records to the live ledger."""
        ledger = self.open()
        ledger.begin()
        for fact in facts:
            ledger.append(fact, actor="test", now=wall_clock_s())
        ledger.commit()
        ledger.close()

    def read_all_files(self) -> dict[str, bytes]:
        """Return the contents of all files in the node's home directory, keyed by path."""
        files = sorted(path for path in self.paths.home.rglob("*") if path.is_file())
        return {str(path): path.read_bytes() for path in files}
