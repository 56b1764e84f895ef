"""Tests for the outage budget: how long members must keep working without the CA.

They check whether the budget is met, which member breaks it, and whether the advice works.
"""

import re
from typing import Any

import pytest

from broker.common.display.policy_text import parse_policy_patch
from broker.common.errors import ConflictError
from broker.wire.authority.policy import PolicyPatch
from broker.wire.cluster.audit import ComplianceView, GetComplianceReport
from broker.wire.hosts.roster import ListMembers, MembersView, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.processes.work import LeaseWork, LeaseWorkReply, RenewOwnCertificate
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.served_certificate_helpers import (
    DAY_S,
    RENEWING_AT_ONCE,
    advance_days_and_send_heartbeats,
    get_current_certificate,
    get_outage_budget_status,
    has_status_warning,
    install_and_report_certificate,
    issue_certificate_without_installing,
    renew,
    set_policy,
    status,
)

HOSTS = ("atlas", "birch", "cedar")


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A three-node mesh in which every node has installed and serves its first certificate."""
    return make_mesh_serving_certificates(make_mesh)


def make_mesh_serving_certificates(make_mesh: MakeMesh, **sections: Any) -> InProcessMesh:
    """Create a three-node mesh, with extra settings, whose nodes serve their first certificates."""
    mesh = make_mesh("birch", "cedar", **RENEWING_AT_ONCE, **sections)
    for host in HOSTS:
        install_and_report_certificate(mesh, host, get_current_certificate(mesh, host), "served")
    mesh.run(1_000)
    return mesh


def compliance_states_and_hints(mesh: InProcessMesh) -> dict[str, tuple[str, str]]:
    """Return the state and hint of each compliance rule."""
    view = wait_for_deferred_reply(mesh["atlas"].broker, GetComplianceReport(), ComplianceView)
    return {line.rule: (line.state, line.hint) for line in view.lines}


def list_member_hostnames(mesh: InProcessMesh, **fields: object) -> list[str]:
    """Return the hostnames on one page of `ListMembers`."""
    request = ListMembers(**fields)  # type: ignore[arg-type]  # named fields
    view = mesh["atlas"].ask(Service.CONSOLE, request, MembersView)
    return [line.host for line in view.members]


def test_new_mesh_can_survive_a_ca_outage_of_the_required_length(mesh: InProcessMesh) -> None:
    outage = get_outage_budget_status(mesh)
    assert (outage.met, outage.short_members, outage.advice) == (True, 0, "")
    assert outage.budget_s == 7 * DAY_S <= outage.planned_s
    assert outage.survives_until == min(
        get_current_certificate(mesh, host).not_after for host in HOSTS
    )
    assert status(mesh).survives_until == outage.survives_until
    assert compliance_states_and_hints(mesh)["outage-budget"] == ("ok", "")
    assert not has_status_warning(mesh, "outage")


@pytest.mark.long
def test_member_that_stops_renewing_is_reported_as_breaking_the_outage_budget(
    mesh: InProcessMesh,
) -> None:
    end = get_current_certificate(mesh, "cedar").not_after
    mesh["cedar"].down = True
    advance_days_and_send_heartbeats(mesh, 22.9)
    for host in ("atlas", "birch"):
        renew(mesh, host)
    assert get_outage_budget_status(mesh).met
    advance_days_and_send_heartbeats(mesh, 0.2)
    outage = get_outage_budget_status(mesh)
    assert (outage.met, outage.weakest, outage.short_members) == (False, "cedar", 1)
    assert outage.survives_until == end
    assert "certmesh host revoke cedar" in outage.advice
    assert [p.code for p in status(mesh).problems if p.subject == "cedar"] == ["member.offline"]
    assert compliance_states_and_hints(mesh)["outage-budget"] == ("fail", outage.advice)
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "gone", "ann"), RevocationAnswer)
    assert get_outage_budget_status(mesh).met


@pytest.mark.long
def test_outage_budget_uses_the_served_certificate_not_the_newest_issued_one(
    mesh: InProcessMesh,
) -> None:
    advance_days_and_send_heartbeats(mesh, 24)
    for host in HOSTS:
        issued = issue_certificate_without_installing(mesh, host)
        install_and_report_certificate(
            mesh, host, issued, "stale" if host == "cedar" else "served", "443 is old"
        )
    outage = get_outage_budget_status(mesh)
    assert (outage.met, outage.weakest, outage.short_members) == (False, "cedar", 1)
    assert "cedar serves an old certificate (443 is old)" in outage.advice
    texts = [text for text in status(mesh).warnings if "cedar" in text]
    assert len(texts) == 2, "one warning for the deployment and one for the budget"
    assert sum("443 is old" in text for text in texts) == 1
    install_and_report_certificate(mesh, "cedar", renew(mesh, "cedar"), "served")
    assert get_outage_budget_status(mesh).met


@pytest.mark.long
def test_each_suggested_policy_change_restores_outage_budget(
    mesh: InProcessMesh,
) -> None:
    warnings = set_policy(mesh, PolicyPatch(leaf_lifetime_s=10 * DAY_S)).warnings
    for host in HOSTS:
        renew(mesh, host)
    lucky = get_outage_budget_status(mesh)
    assert lucky.met
    assert (lucky.advice,) == warnings[:1]
    assert has_status_warning(mesh, lucky.advice)
    assert compliance_states_and_hints(mesh)["outage-budget"] == ("warn", lucky.advice)
    advance_days_and_send_heartbeats(mesh, 4)
    short = get_outage_budget_status(mesh)
    assert (short.met, short.short_members, short.advice) == (False, 3, lucky.advice)
    words = re.findall(r"\b\w+=[\w.]+", short.advice)
    assert len(words) == 3
    for word in words:
        set_policy(mesh, PolicyPatch(leaf_lifetime_s=10 * DAY_S, renew_at=0.667))
        set_policy(mesh, PolicyPatch(outage_budget_s=7 * DAY_S))
        assert not set_policy(mesh, parse_policy_patch([word])).warnings, word
        for host in HOSTS:
            renew(mesh, host)
        mesh.run(2_250)
        fixed = get_outage_budget_status(mesh)
        assert (fixed.met, fixed.advice) == (True, ""), word


@pytest.mark.long
def test_member_with_short_certificate_from_old_policy_is_advised_to_renew(
    mesh: InProcessMesh,
) -> None:
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=2 * DAY_S))
    renew(mesh, "cedar")
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=30 * DAY_S))
    assert get_outage_budget_status(mesh).weakest == "cedar"
    assert "certmesh cert renew, on cedar" in get_outage_budget_status(mesh).advice
    renew(mesh, "cedar")
    assert get_outage_budget_status(mesh).met


@pytest.mark.long
def test_expiring_intermediate_ca_gives_advice_to_renew_ca(make_mesh: MakeMesh) -> None:
    """Leaf certificates cannot outlive their issuer, so renewing them does not help."""
    mesh = make_mesh_serving_certificates(make_mesh, ca={"issuer_lifetime": "730d"})
    vault = mesh["atlas"].broker.subsystems.authority.keys.vault
    assert vault is not None
    for _ in range(29):
        advance_days_and_send_heartbeats(mesh, 25)
        for host in HOSTS:
            renew(mesh, host)
    assert not get_outage_budget_status(mesh).met
    assert get_outage_budget_status(mesh).advice.endswith("certmesh ca renew")


@pytest.mark.long
def test_standby_reports_same_outage_budget_as_primary(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar", **RENEWING_AT_ONCE)
    mesh.nominate_standby("birch")
    mesh.run(2_000)
    assert get_outage_budget_status(mesh, "birch") == get_outage_budget_status(mesh)


@pytest.mark.long
def test_list_members_sorts_and_filters_by_expiry_and_state(mesh: InProcessMesh) -> None:
    advance_days_and_send_heartbeats(mesh, 12)
    renew(mesh, "atlas")
    advance_days_and_send_heartbeats(mesh, 8)
    install_and_report_certificate(
        mesh, "cedar", issue_certificate_without_installing(mesh, "cedar"), "stale", "443 is old"
    )
    order = list_member_hostnames(mesh, order="expiry")
    assert sorted(order[:2]) == ["birch", "cedar"]
    assert order[2] == "atlas"
    soon = 11 * DAY_S
    assert sorted(list_member_hostnames(mesh, order="expiry", expiring_s=soon)) == [
        "birch",
        "cedar",
    ]
    assert list_member_hostnames(mesh, expiring_s=soon) == ["birch", "cedar"]
    assert list_member_hostnames(mesh, state="stale") == ["cedar"]
    assert list_member_hostnames(mesh, state="up", order="expiry") == order
    assert list_member_hostnames(mesh, order="expiry", expiring_s=0) == []


def test_paging_by_expiry_returns_each_member_once(mesh: InProcessMesh) -> None:
    seen, after = [], ""
    for _ in range(4):
        request = ListMembers(after=after, limit=1, order="expiry")
        view = mesh["atlas"].ask(Service.CONSOLE, request, MembersView)
        seen += [line.host for line in view.members]
        after = view.next_after
        if not after:
            break
    assert sorted(seen) == list(HOSTS)


@pytest.mark.long
@pytest.mark.parametrize("after", ["cedar", "12", ":a", "9" * 19 + ":a", "-1:a"])
def test_invalid_cursor_for_expiry_order_is_rejected(mesh: InProcessMesh, after: str) -> None:
    with pytest.raises(ConflictError):
        list_member_hostnames(mesh, order="expiry", after=after)


def own_renewal_job_after_a_week(
    mesh: InProcessMesh, fraction: float
) -> RenewOwnCertificate | None:
    """Set `renew_at` in the policy and return cedar's own renewal work a week later, if any."""
    set_policy(mesh, PolicyPatch(renew_at=fraction, outage_budget_s=DAY_S))
    mesh.send_heartbeats(mesh["cedar"])
    advance_days_and_send_heartbeats(mesh, 7)
    lease = mesh["cedar"].ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease
    assert lease is None or isinstance(lease.item, RenewOwnCertificate)
    return lease.item if lease is not None and isinstance(lease.item, RenewOwnCertificate) else None


@pytest.mark.long
def test_member_renews_by_mesh_policy_not_local_settings(mesh: InProcessMesh) -> None:
    advance_days_and_send_heartbeats(mesh, 1)
    assert own_renewal_job_after_a_week(mesh, 0.667) is None
    wanted = own_renewal_job_after_a_week(mesh, 0.3)
    assert wanted is not None
    assert wanted.renew_at == 0.3
