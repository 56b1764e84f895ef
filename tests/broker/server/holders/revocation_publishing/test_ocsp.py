"""The OCSP responder never reports a revoked certificate as good."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import ocsp
from msgspec.structs import replace

from broker.common.settings.sections import OCSPSettings
from broker.server.authority.signing import crl
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer, StepDown, StepDownAnswer
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.ids import Service
from broker.wire.revocation.ocsp import OCSPReply
from tests.support.mesh import backup_helpers, rollover_steps
from tests.support.mesh.crl_helpers import request_crl_test_certificates
from tests.support.mesh.guest_helpers import revoke
from tests.support.mesh.in_process_mesh import FakeClock, InProcessNode, install_fake_clock
from tests.support.mesh.served_certificate_helpers import status
from tests.support.revocation.clients import build_ocsp_request, issue
from tests.support.revocation.cluster import Cluster, shortened_limits
from workers.gateway.trust_page.ocsp import parse_request


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    with install_fake_clock() as clock, shortened_limits():
        yield clock


def create(home: Path, clock: FakeClock, *, standby: bool = False) -> Cluster:
    return Cluster.create(home / "mesh", clock, standby=standby)


def ask(node: InProcessNode, issued: IssuedCertificateChain, leaf: bytes = b"") -> str:
    """Return `good` or `revoked` from a verified response, or else the reason for the refusal."""
    request = parse_request(build_ocsp_request(leaf or issued.leaf, issued.issuing))
    reply = node.ask(Service.GATEWAY, request, OCSPReply)
    if not reply.response:
        return reply.refusal
    response = ocsp.load_der_ocsp_response(reply.response)
    key = x509.load_der_x509_certificate(issued.issuing).public_key()
    key.verify(response.signature, response.tbs_response_bytes, ec.ECDSA(hashes.SHA256()))
    assert f"{response.serial_number:x}" == request.serial
    return response.certificate_status.name.lower()


def watch(cluster: Cluster, issued: IssuedCertificateChain, steps: int) -> list[str]:
    """Ask atlas before each step of the mesh, and return the answers."""
    answers = []
    for _ in range(steps):
        answers.append(ask(cluster["atlas"], issued))
        cluster.run(cluster.step_ms)
    return answers


def switch_off(cluster: Cluster, host: str) -> None:
    cluster.settle()
    cluster[host].ask(Service.WATCHDOG, StepDown("pool stop", closing=True), StepDownAnswer)
    cluster.probe(cluster[host])
    cluster[host].down = True
    cluster.run(40_000)


def enable_responder(node: InProcessNode) -> None:
    state = node.broker.subsystems.publishing
    listen = replace(state.settings.listen, http="127.0.0.1:7647")
    state.settings = replace(state.settings, listen=listen, ocsp=OCSPSettings(enabled=True))


def get_warning(cluster: Cluster, host: str, code: str = "primary.restricted") -> str:
    problems = status(cluster, host).problems
    return next((each.text for each in problems if each.code == code), "")


def test_only_key_holders_answer_and_only_about_their_own_ca(home: Path, clock: FakeClock) -> None:
    cluster = Cluster.create(home / "mesh", clock, standby=False)
    atlas, phone = cluster["atlas"], issue(cluster["atlas"].broker, "phone")
    assert (ask(atlas, phone), ask(cluster["cedar"], phone)) == ("good", "off")
    tests = request_crl_test_certificates(cluster)
    assert {ask(atlas, phone, leaf) for leaf in (tests.newest, tests.always)} == {"revoked"}
    request = parse_request(build_ocsp_request(phone.issuing, phone.root))
    assert atlas.ask(Service.GATEWAY, request, OCSPReply).refusal == "unknown-issuer"


def test_revocation_counts_at_once_even_if_the_crl_is_too_large(
    home: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas = create(home, clock)["atlas"]
    monkeypatch.setattr(crl, "CRL_BYTES_MAX", 10)
    phone = issue(atlas.broker, "phone")
    assert ask(atlas, phone) == "good"
    revoke(atlas.broker, phone.serial)
    assert ask(atlas, phone) == "revoked"


def test_lagging_standby_refers_to_the_primary(home: Path, clock: FakeClock) -> None:
    cluster = create(home, clock, standby=True)
    phone = issue(cluster["atlas"].broker, "phone")
    cluster.settle()
    revoke(cluster["atlas"].broker, phone.serial)
    request = parse_request(build_ocsp_request(phone.leaf, phone.issuing))
    reply = cluster["birch"].ask(Service.GATEWAY, request, OCSPReply)
    assert reply == OCSPReply(refusal="not-primary", primary=("127.0.0.1",))
    cluster.settle()
    assert ask(cluster["birch"], phone) == "revoked"


@pytest.mark.long
def test_neither_side_of_a_split_pair_says_good_until_an_operator_decides(
    home: Path, clock: FakeClock
) -> None:
    cluster = create(home, clock, standby=True)
    atlas, birch, phone = (
        cluster["atlas"],
        cluster["birch"],
        issue(cluster["atlas"].broker, "phone"),
    )
    revoke(atlas.broker, cluster["cedar"].peer.serial)
    cluster["cedar"].down = True
    cluster.settle()
    cluster.partition("atlas", "birch")
    cluster.run(30_000, until=lambda: cluster.is_active_primary(birch))
    assert (ask(atlas, phone), ask(birch, phone)) == ("isolated", "isolated")
    assert "OCSP" not in get_warning(cluster, "birch")  # the responder is off
    for node in (atlas, birch):
        enable_responder(node)
    cluster.run(10_000)
    assert "OCSP" in get_warning(cluster, "atlas")
    assert "OCSP" in get_warning(cluster, "birch")
    birch.ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    revoke(atlas.broker, birch.peer.serial)
    assert (ask(atlas, phone), ask(birch, phone)) == ("good", "good")
    assert get_warning(cluster, "atlas") == get_warning(cluster, "birch") == ""


@pytest.mark.long
def test_paused_responder_is_an_error_only_once_a_client_has_asked(home, clock):
    cluster = create(home, clock, standby=True)
    atlas, phone = cluster["atlas"], issue(cluster["atlas"].broker, "phone")
    enable_responder(atlas)
    cluster["birch"].down = cluster["cedar"].down = True
    cluster.run(30_000)

    def list_errors():
        return [p.code for p in status(cluster, "atlas").problems if p.severity == "error"]

    assert list_errors() == []
    assert ask(atlas, phone) == "isolated"
    assert list_errors() == ["primary.restricted"]
    atlas.ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    assert (ask(atlas, phone), list_errors()) == ("good", [])


@pytest.mark.long
@pytest.mark.parametrize("standby", [False, True])
def test_rolled_back_primary_never_says_good(
    home: Path, clock: FakeClock, *, standby: bool
) -> None:
    cluster = create(home, clock, standby=standby)
    phone, lost = (issue(cluster["atlas"].broker, label) for label in ("phone", "lost"))
    roll_back = cluster.take_snapshot("atlas")
    revoke(cluster["atlas"].broker, lost.serial)
    cluster.settle()
    roll_back()
    cluster["cedar"].down = cluster["birch"].down = True
    answers = watch(cluster, lost, 3)  # the primary serves before any member calls
    cluster["cedar"].down = cluster["birch"].down = False
    answers += watch(cluster, lost, 15)
    assert ("good" in answers, answers[-1]) == (False, "revoked")
    assert ask(cluster.primary(), phone) == "good"


@pytest.mark.long
@pytest.mark.parametrize("absent", ["birch", "cedar"])
def test_restarted_primary_does_not_wait_for_a_host_that_is_off(home, clock, absent):
    cluster = create(home, clock, standby=True)
    atlas, phone = cluster["atlas"], issue(cluster["atlas"].broker, "phone")
    switch_off(cluster, absent)
    atlas.restart()
    assert ask(atlas, phone) != "good"
    cluster.run(30_000, until=lambda: cluster.is_active_primary(atlas))
    cluster.send_heartbeats(cluster["cedar" if absent == "birch" else "birch"])
    assert ask(atlas, phone) == "good"


@pytest.mark.long
@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("absent", ["birch", "cedar"])
def test_snapshot_from_an_absence_never_says_good(home, clock, absent, returns):
    cluster = create(home, clock, standby=True)
    lost = issue(cluster["atlas"].broker, "lost")
    switch_off(cluster, absent)
    roll_back = cluster.take_snapshot("atlas")
    if returns:
        cluster[absent].restart()
    revoke(cluster["atlas"].broker, lost.serial)
    cluster.settle()
    roll_back()
    witness = cluster["cedar" if absent == "birch" else "birch"]
    witness.down = True
    answers = watch(cluster, lost, 3)
    witness.down = False
    answers += watch(cluster, lost, 15)
    assert ("good" in answers, answers[-1]) == (False, "revoked")


@pytest.mark.long
@pytest.mark.parametrize("is_forced", [False, True])
def test_standby_that_missed_a_revocation_never_says_good(home, clock, is_forced):
    cluster = create(home, clock, standby=True)
    atlas, birch, cedar = cluster["atlas"], cluster["birch"], cluster["cedar"]
    phone, lost = (issue(atlas.broker, label) for label in ("phone", "lost"))
    cluster.run(60_000)  # past the doubt that follows a start
    cluster.partition("atlas", "birch")
    revoke(atlas.broker, lost.serial)
    cluster.sync(cedar)
    atlas.down = True
    if is_forced:
        birch.ask(Service.CONSOLE, PromoteNode("ann", force=True), PromotionAnswer)
    answers = []
    for _ in range(40):
        birch.tick()
        answers.append(ask(birch, lost))
        cluster.probe(birch)
        answers.append(ask(birch, lost))
        cluster.step_all_nodes()
        clock.advance(cluster.step_ms)
    assert ("good" in answers, answers[-1]) == (False, "revoked")
    assert ask(birch, phone) == "good"


@pytest.mark.long
def test_restored_primary_waits_for_the_member_that_knows_more(
    home: Path, clock: FakeClock
) -> None:
    cluster = create(home, clock)
    broker = cluster["atlas"].broker
    lost, backup = issue(broker, "lost"), backup_helpers.take_backup(broker)
    cluster["birch"].down = True
    forgotten = issue(broker, "forgotten")
    revoke(broker, lost.serial)
    cluster.settle()
    cluster["birch"].down, cluster["cedar"].down = False, True
    cluster.restore("atlas", backup)
    assert set(watch(cluster, lost, 12)) == {"recovering"}
    enable_responder(cluster["atlas"])
    assert get_warning(cluster, "atlas", "ocsp.recovering").endswith("host revoke cedar")
    cluster["cedar"].down = False
    answers = watch(cluster, lost, 12)
    assert ("good" in answers, answers[-1]) == (False, "revoked")
    assert ask(cluster["atlas"], forgotten) == "good"
    assert get_warning(cluster, "atlas", "ocsp.recovering") == ""


@pytest.mark.long
def test_each_ca_signs_for_its_own_certificates_until_it_retires(
    home: Path, clock: FakeClock
) -> None:
    cluster = create(home, clock)
    atlas, cluster.renewing = cluster["atlas"], True
    old = issue(atlas.broker, "old")
    rollover_steps.start_rollover(cluster)
    cluster.finish()
    cluster.run(2_000)
    new = issue(atlas.broker, "new")
    assert (ask(atlas, old), ask(atlas, new)) == ("good", "good")
    for issued in (old, new):
        revoke(atlas.broker, issued.serial)
        assert ask(atlas, issued) == "revoked"
    rollover_steps.wait_until_old_ca_is_retired(cluster)
    assert (ask(atlas, old), ask(atlas, new)) == ("unknown-issuer", "revoked")
