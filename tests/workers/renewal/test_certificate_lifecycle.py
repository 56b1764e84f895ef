"""A member's host, service and SSH certificates follow the same rules through the same events.

The brokers and the code that maintains service and SSH certificates are real. The host certificate
is renewed by the mesh's simulated worker, whenever its broker says so.
"""

from unittest.mock import Mock

import msgspec
import pytest
from cryptography import x509

from broker.cli.node.certificates import read_leaf_summary
from broker.common.certfiles.ssh import parse_certificate
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import PeerUnreachableError
from broker.common.host import openssh, sshd
from broker.common.host.service_files import SERVICES_DIR
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.units import DAY_S
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    GuestView,
    IssueServiceCertificate,
)
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.people.ssh import CertifySSHHost, GetSSHTrust, SSHHostCertificate, SSHTrustView
from broker.wire.people.ssh_trust import SSHAnchors
from tests.support.mesh import guest_helpers, rollover_steps, ssh_helpers
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from workers.renewal import ssh_host
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.services.manager import ServiceCertManager
from workers.roster_sync.crl import write_ca_and_crl_pem_files

KINDS = {"host", "service", "ssh"}


class Member:
    """The member pi, which has one certificate of each kind."""

    def __init__(self, mesh):
        self.mesh, self.atlas, self.node = mesh, mesh["atlas"], mesh["pi"]
        self.directory = self.node.broker.paths.certificates / SERVICES_DIR
        self.directory.mkdir()
        config = ServiceDescription("wiki")
        (self.directory / "wiki.json").write_bytes(msgspec.json.encode(config))
        grant = AuthorizeServiceCertificate("wiki", ("wiki.home.arpa",), None, "pi", "ann")
        self.atlas.ask(Service.CONSOLE, grant, GuestView)
        self.ssh = ssh_host.SSHHostMaintainer(Mock(), self._certify)
        self.services = self._membership = None
        self.certificates = {}

    def wait(self, seconds=0, steps=4):
        """Let time pass and the workers run. Return the kinds whose certificate was replaced."""
        self.mesh.clock.advance(seconds * 1000)
        self.mesh.run(steps * self.mesh.step_ms)
        broker = self.node.broker
        if (membership := broker.subsystems.node.membership) != self._membership:
            self._membership = membership
            self.services = ServiceCertManager(
                broker.paths, broker.settings, membership, BlockingHookWaiter(), MetricsRecorder()
            )
        self.services.maintain(self._issue, lambda: self.atlas.broker.ledger.mesh().policy.renew_at)
        self.ssh.maintain(self.node.peer.serial)
        before = self.certificates
        self.certificates = {
            "host": self.node.peer,
            "service": read_leaf_summary(self.directory / "wiki/live/cert.pem"),
            "ssh": parse_certificate(openssh.HOST_CERTIFICATE.read_text()),
        }
        assert all(each.not_after > wall_clock_s() for each in before.values())
        return {kind for kind in KINDS if self.certificates[kind] != before.get(kind)}

    def set_policy(self, **fields):
        self.atlas.ask(Service.CONSOLE, SetPolicy(PolicyPatch(**fields), "ann"), PolicyView)

    def count_days_left(self):
        now = wall_clock_s()
        return {kind: round((c.not_after - now) / DAY_S) for kind, c in self.certificates.items()}

    def list_errors(self):
        return [r.detail for r in (*self.services.list_reports(), self.ssh.report) if r.detail]

    def _issue(self, label, body):
        request = IssueServiceCertificate(label=label, csr=body.csr, peer=self.node.peer)
        return self._ask_ca(request, RenewalAnswer).issued

    def _certify(self, body):
        request = CertifySSHHost(body.public_key, body.served_serial, peer=self.node.peer)
        return self._ask_ca(request, SSHHostCertificate)

    def _ask_ca(self, request, kind):
        if self.atlas.down:
            raise PeerUnreachableError("no route")
        return self.atlas.ask(Service.GATEWAY, request, kind)


@pytest.fixture
def member(home, monkeypatch):
    (home / "key.pub").write_text(ssh_helpers.make_ssh_public_key())
    server = openssh.SSHServer(str(home / "key.pub"), "", 0, "", "")
    setup = openssh.SSHSetup("", "", server, {}, SSHAnchors())
    for name in ("HOST_CERTIFICATE", "STATUS_FILE", "USER_CAS", "SERVER_DROP_IN", "CLIENT_DROP_IN"):
        monkeypatch.setattr(openssh, name, home / name)
    monkeypatch.setattr(openssh, "require_ssh_setup_for_node", lambda _: setup)
    monkeypatch.setattr(sshd, "find", lambda _: sshd.Daemon(0))
    with install_fake_clock() as clock:
        member = Member(RolloverMesh.begin(home, clock, "pi"))
        trust = Service.RENEWAL, GetSSHTrust(), SSHTrustView
        monkeypatch.setattr(ssh_host, "update_krls", lambda *_: member.node.ask(*trust))
        member.wait()
        yield member


def change_policy(member):
    member.set_policy(leaf_lifetime_s=20 * DAY_S, renew_at=0.4)
    assert member.wait(5 * DAY_S) == set()
    assert member.wait(10 * DAY_S) == KINDS
    assert member.count_days_left() == {"host": 20, "service": 20, "ssh": 20}


def shorten_to_five_minutes(member):
    member.set_policy(leaf_lifetime_s=300, renew_at=0.59, outage_budget_s=90)
    grant = AuthorizeServiceCertificate("wiki", (), None, "pi", "ann", 300)
    member.atlas.ask(Service.CONSOLE, grant, GuestView)
    assert member.wait(23 * DAY_S) == KINDS
    assert member.count_days_left() == {"host": 0, "service": 0, "ssh": 7}
    for _ in range(16):  # outlasts the burst of the rate limit
        assert member.wait(240) == {"host", "service"}


def lose_the_ca(member):
    member.atlas.down = True
    assert (member.wait(10 * DAY_S), member.list_errors()) == (set(), [])
    assert (member.wait(15 * DAY_S), len(member.list_errors())) == (set(), 2)
    member.atlas.down = False
    assert member.wait(3600) | member.wait(3600) == KINDS
    assert member.list_errors() == []


def revoke(member):
    atlas = member.atlas
    for kind in ("service", "ssh"):
        guest_helpers.revoke(atlas.broker, member.certificates[kind].serial)
    member.mesh.run(10_000)
    trust = rollover_steps.fetch_served_trust_material(atlas)
    write_ca_and_crl_pem_files(member.node.broker.paths.trust, trust, ())
    assert member.wait() == {"service", "ssh"}

    atlas.ask(Service.CONSOLE, RevokeMember("pi", "stolen", "ann"), RevocationAnswer)
    assert (member.wait(23 * DAY_S), len(member.list_errors())) == (set(), 2)
    revoked = {entry.serial for entry in atlas.broker.ledger.list_revocations(wall_clock_s())}
    assert {member.certificates[kind].serial for kind in ("host", "service")} <= revoked
    krl = ssh_helpers.get_trust(atlas).hosts
    assert ssh_helpers.is_refused(krl, openssh.HOST_CERTIFICATE.read_text())


def roll_over(member):
    _, new_pin = rollover_steps.start_rollover(member.mesh)
    member.wait()
    member.mesh.finish()
    assert member.wait(60) | member.wait(60) == KINDS
    assert member.node.broker.subsystems.node.own_certificate.roots[0] == new_pin
    leaf = x509.load_pem_x509_certificate((member.directory / "wiki/live/cert.pem").read_bytes())
    leaf.verify_directly_issued_by(x509.load_der_x509_certificate(member.mesh.issued["pi"].issuing))
    ledger = member.atlas.broker.ledger
    rows = ledger.list_ssh_certificates_of_holder(ledger.member_by_host("pi").member_id)
    assert {row.serial: row.pin for row in rows}[member.certificates["ssh"].serial] == new_pin


@pytest.mark.long
@pytest.mark.parametrize(
    "event", [change_policy, shorten_to_five_minutes, lose_the_ca, revoke, roll_over]
)
def test_host_service_and_ssh_certificates_follow_the_same_rules(member, event):
    event(member)
