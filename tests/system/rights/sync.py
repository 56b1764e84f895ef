"""Synchronize a node with the primary on demand, in place of its workers."""

import base64

import msgspec

from broker.client import BrokerClient
from broker.wire.base import Ack
from broker.wire.cluster.replication import (
    EncryptedCAKeyPackage,
    GetRosterSyncPlan,
    InstallCAKey,
    InstallJournalPage,
    JournalPageApplied,
    RosterSyncPlan,
)
from broker.wire.hosts.roster import (
    HeartbeatAnswer,
    InstallTrustBundle,
    ReportHeartbeatReply,
    TrustBundleInstalled,
)
from broker.wire.ids import Service
from tests.system.rights.mesh import ClientIdentity, Mesh, make_heartbeat_body
from tests.system.rights.node import Node

MAX_SYNC_TASKS = 20


def sync_node_with_primary(mesh: Mesh, node: Node, identity: ClientIdentity) -> None:
    """Bring a node's role, CA key, journal and bundle up to date."""
    with BrokerClient(node.paths, Service.ROSTER_SYNC, "roster-sync") as client:
        for _ in range(MAX_SYNC_TASKS):
            _send_heartbeat(mesh, node, identity)
            plan = client.ask(GetRosterSyncPlan(), RosterSyncPlan)
            if not _run_sync_task(mesh, identity, client, plan):
                return
    raise AssertionError(f"{node.host} did not finish syncing")


def _send_heartbeat(mesh: Mesh, node: Node, identity: ClientIdentity) -> None:
    response = mesh.send_member_request(
        identity, "POST", "/v1/heartbeat", make_heartbeat_body(identity)
    )
    answer = msgspec.json.decode(response.body, type=HeartbeatAnswer)
    with BrokerClient(node.paths, Service.HEARTBEAT, "heartbeat") as client:
        client.ask(ReportHeartbeatReply("atlas", answer), Ack)


def _run_sync_task(
    mesh: Mesh, identity: ClientIdentity, client: BrokerClient, plan: RosterSyncPlan
) -> bool:
    """Run one sync task and return whether more may be pending."""
    if plan.errand == "accept":
        body = {"public_key": base64.b64encode(plan.public_key).decode()}
        package = mesh.send_member_request(identity, "POST", "/v1/standby/accept", body).body
        client.ask(
            InstallCAKey("atlas", msgspec.json.decode(package, type=EncryptedCAKeyPackage)), Ack
        )
        mesh.send_member_request(identity, "POST", "/v1/standby/ready")
        return True
    bundle = mesh.send_member_request(identity, "GET", "/v1/bundle").body
    installed = client.ask(InstallTrustBundle(bundle, "atlas"), TrustBundleInstalled)
    if plan.errand != "follow":
        return installed.changed
    body = {"locator": msgspec.to_builtins(plan.locator)}
    page = mesh.send_member_request(identity, "POST", "/v1/replica/events", body).body
    done = client.ask(InstallJournalPage("atlas", page, plan.locator[0].hash), JournalPageApplied)
    return bool(done.rows or done.behind)
