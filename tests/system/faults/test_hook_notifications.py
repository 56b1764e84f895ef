"""A real node sends one notification when a hook fails and one when it recovers."""

import json
from collections.abc import Iterator

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.faults.real_node import RealNode
from tests.support.polling import assert_stays_true, eventually
from tests.support.ports import reserve_ports
from tests.support.workers.notify_helpers import PlainHTTPServer

PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture
def webhook_receiver() -> Iterator[PlainHTTPServer]:
    """The HTTP server that receives webhook notifications."""
    with PlainHTTPServer() as server:
        yield server


@pytest.fixture
def node_with_hook_and_webhook(webhook_receiver: PlainHTTPServer) -> Iterator[RealNode]:
    """A running node with a webhook, and a hook that runs the script in the file `verdict`."""
    node = RealNode.create(PORT)
    verdict = node.home / "verdict"
    verdict.write_text("exit 0\n")
    verdict.chmod(0o755)
    node.home.chmod(0o755)
    settings = node.home / "certmesh.toml"
    with settings.open("a") as file:
        file.write(f'\n[notify]\nwebhook = "{webhook_receiver.url}/hook"\n')
        file.write(f'\n[[hook]]\nname = "verdict"\ncommand = ["/bin/sh", "{verdict}"]\n')
    try:
        node.certmesh("up")
        eventually(node.is_status_ok)
        yield node
    finally:
        node.stop_and_delete()


def get_received_event_names(receiver: PlainHTTPServer) -> list[str]:
    """Return the event names of the notifications received so far."""
    return [json.loads(request.body)["event"] for request in receiver.visits]


def test_hook_failure_is_notified_once_and_then_its_recovery(
    node_with_hook_and_webhook: RealNode, webhook_receiver: PlainHTTPServer
) -> None:
    (node_with_hook_and_webhook.home / "verdict").write_text("echo no such service; exit 3\n")
    # Renewals are limited to one per `attempt_every`, and the command is rejected until then.
    eventually(lambda: node_with_hook_and_webhook.run("cert", "renew").returncode != Exit.REFUSED)
    eventually(lambda: "hook.failed" in get_received_event_names(webhook_receiver))
    assert_stays_true(
        lambda: get_received_event_names(webhook_receiver).count("hook.failed") == 1, for_s=3
    )
    (notification,) = [
        json.loads(v.body) for v in webhook_receiver.visits if b"hook.failed" in v.body
    ]
    assert notification["subject"] == "atlas"
    assert "verdict" in notification["detail"]
    (node_with_hook_and_webhook.home / "verdict").write_text("exit 0\n")
    eventually(lambda: node_with_hook_and_webhook.run("cert", "renew").returncode == 0, within_s=90)
    eventually(lambda: "renewal.recovered" in get_received_event_names(webhook_receiver))
    assert get_received_event_names(webhook_receiver).count("hook.failed") == 1
    assert node_with_hook_and_webhook.certmesh("notify", "test")["targets"][0]["taken"] is True
