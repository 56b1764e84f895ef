"""Progress output for commands that wait longer than a second."""

import json
import signal
import socket
import subprocess

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.hosts.approval import ApprovalListView
from tests.support.cli.cli_runner import COMMAND, run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import approval


@pytest.mark.long
def test_cert_check_shows_progress_while_server_is_silent() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        address = f"127.0.0.1:{silent_server.getsockname()[1]}"
        status, shown = run_cli_on_pseudo_terminal(
            ("--timeout", "2s", "cert", "check", address), b""
        )
    assert f"connecting to {address}".encode() in shown
    assert status == Exit.UNREACHABLE


@pytest.mark.long
def test_approval_list_watch_prints_one_json_object_per_poll_until_interrupted(
    console: FakeConsole, member_home: Paths
) -> None:
    waiting, empty = ApprovalListView((approval(),)), ApprovalListView(())
    console.set_reply_sequence("GET", "/v1/approvals?state=pending", empty, waiting)
    args = [*COMMAND, "--home", str(member_home.home), "approval", "list", "--watch", "--json"]
    with subprocess.Popen(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watching:
        assert watching.stdout is not None
        seen = [len(json.loads(watching.stdout.readline())["approvals"]) for _ in range(2)]
        watching.send_signal(signal.SIGINT)
        watching.communicate(timeout=20)
    assert (seen, watching.returncode) == ([0, 1], Exit.INTERRUPTED)
