"""Check what a compromised process can do on a node whose processes run as different users.

`tests.system.faults.users_scenario` runs once, and each test checks one part of its results.
"""

import json
import os
import pwd
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.ports import reserve_ports
from tests.system.faults.users_scenario import (
    BROKER_USER,
    GATEWAY_USER,
    GROUP,
    HOOK_USER,
    NAMESPACE,
    WORKER_USER,
)

pytestmark = [pytest.mark.faults, pytest.mark.mesh, pytest.mark.timeout(600)]
PORT = reserve_ports()
NO_CAPABILITIES = "0" * 16
REPO_ROOT = Path(__file__).parents[3]


def get_multi_user_skip_reason() -> str:
    """Return why the multi-user scenario cannot run on this machine, or "" if it can."""
    if os.geteuid() != 0:
        return "starting processes as other users requires root"
    missing = [tool for tool in ("unshare", "setpriv", "mount", "ip") if shutil.which(tool) is None]
    try:
        groups = {pwd.getpwnam(name).pw_gid for name in (BROKER_USER, GATEWAY_USER, WORKER_USER)}
        pwd.getpwnam(HOOK_USER)
    except KeyError as error:
        return f"a required user account is missing: {error}"
    if missing or len(groups) != 1:
        return (
            f"missing tools {missing}, or {BROKER_USER}, {GATEWAY_USER} and {WORKER_USER} are "
            f"not all in {GROUP}"
        )
    if subprocess.run([*NAMESPACE, "true"], capture_output=True, check=False).returncode:
        return "cannot create namespaces on this machine"
    directories = [REPO_ROOT, *REPO_ROOT.parents]
    if not all(path.stat().st_mode & 0o001 for path in directories):
        return f"other users cannot access {REPO_ROOT}"
    return ""


@pytest.fixture(scope="module")
def multi_user_scenario_results() -> dict[str, Any]:
    """Run the multi-user scenario and return its results."""
    reason = get_multi_user_skip_reason()
    if reason:
        pytest.skip(reason)
    done = subprocess.run(
        [*NAMESPACE, sys.executable, "-m", "tests.system.faults.users_scenario", str(PORT)],
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
        cwd=REPO_ROOT,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def _get_uid_by_process_name(seen: dict[str, Any]) -> dict[str, int]:
    return {name: int(line["Uid"].split()[0]) for name, line in seen["processes"].items()}


def test_each_process_runs_as_its_configured_user(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """The real, effective, saved and file system UIDs all match."""
    wanted = {
        "broker": BROKER_USER,
        "gateway": GATEWAY_USER,
        "heartbeat": WORKER_USER,
        "roster-sync": WORKER_USER,
    }
    uids = _get_uid_by_process_name(multi_user_scenario_results)
    assert {name: uids[name] for name in wanted} == {
        name: pwd.getpwnam(user).pw_uid for name, user in wanted.items()
    }
    for line in multi_user_scenario_results["processes"].values():
        assert len(set(line["Uid"].split())) == 1


def test_processes_have_only_the_capabilities_they_need(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """The watchdog needs CAP_KILL, and renewal needs root to run hooks as other users."""
    needed = {"watchdog": 1 << 5}
    for name, line in multi_user_scenario_results["processes"].items():
        if not name.startswith("renewal"):
            assert int(line["CapEff"], 16) == needed.get(name, 0), name
            assert int(line["CapPrm"], 16) == needed.get(name, 0), name
            assert line["NoNewPrivs"] == "1", name
    assert multi_user_scenario_results["processes"]["console"]["CapBnd"] == NO_CAPABILITIES


def test_compromised_gateway_cannot_read_ca_keys_or_ledger(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """The gateway cannot even read the encrypted keys or list the files."""
    tried = multi_user_scenario_results["files"]["gateway_reads"]
    assert len(tried) == 10
    assert set(tried.values()) == {"PermissionError"}, tried


def test_compromised_gateway_cannot_modify_node_files(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """The gateway cannot modify settings, membership, certificates or the socket directory."""
    tried = multi_user_scenario_results["files"]["gateway_writes"]
    assert len(tried) >= 12
    assert set(tried.values()) == {"PermissionError"}, tried


def test_gateway_can_connect_only_to_the_broker(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """The gateway cannot reach the console or supervisord, which runs as root."""
    outcomes = {
        Path(path).name: outcome
        for path, outcome in multi_user_scenario_results["files"]["gateway_connects"].items()
    }
    assert outcomes == {
        "supervisor.sock": "PermissionError",
        "api.sock": "PermissionError",
        "broker.sock": "connected",
    }


def test_cert_add_command_gives_the_key_to_the_requested_user_or_fails(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """A renewal process that is not root can only create files owned by its own user."""
    assert multi_user_scenario_results["service"] == {
        "status": 0,
        "stderr": "",
        "key": f"{HOOK_USER} 0o600",
    }
    own, other = (
        multi_user_scenario_results["restarted"]["services"][WORKER_USER],
        multi_user_scenario_results["restarted"]["services"][GATEWAY_USER],
    )
    assert own == {"status": 0, "stderr": "", "key": f"{WORKER_USER} 0o600"}
    assert (other["status"], other["key"]) == (Exit.CONFLICT, "")
    assert f"run as {WORKER_USER}, which cannot chown files to {GATEWAY_USER}" in other["stderr"]


def test_unrelated_user_cannot_connect_to_any_socket(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """Directory permissions block users that do not belong to the node."""
    assert set(multi_user_scenario_results["files"]["other_user_connects"].values()) == {
        "PermissionError"
    }


def test_unrelated_user_is_rejected_even_with_world_writable_sockets(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """After an accidental `chmod -R a+rwX`, libzmq still checks peer credentials."""
    assert multi_user_scenario_results["registrations"]["open directory"] == {"beat": "silence"}


def test_process_cannot_inspect_another_process_of_the_same_user(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """A compromised gateway cannot read keys from the memory of another gateway."""
    assert set(multi_user_scenario_results["files"]["debugger"].values()) == {"PermissionError"}


@pytest.mark.parametrize(
    ("user", "service"),
    [(GATEWAY_USER, "console"), (GATEWAY_USER, "watchdog"), (WORKER_USER, "console")],
)
def test_process_cannot_register_as_service_of_another_user(
    multi_user_scenario_results: dict[str, Any], user: str, service: str
) -> None:
    """A process that tries to register as another user's service has all its requests rejected."""
    replies = multi_user_scenario_results["registrations"][f"{user} as {service}"]
    assert (replies["ready"], replies["before"], replies["after"]) == (
        "forbidden",
        "unregistered",
        "unregistered",
    )


def test_gateway_and_worker_users_can_register_but_cannot_lock_the_ca(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """The gateway user can register as a gateway but cannot lock the CA."""
    for user, service in ((GATEWAY_USER, "gateway"), (WORKER_USER, "heartbeat")):
        replies = multi_user_scenario_results["registrations"][f"{user} as {service}"]
        assert (replies["ready"], replies["after"]) == ("welcome", "forbidden")


def test_denied_requests_appear_in_audit_log(multi_user_scenario_results: dict[str, Any]) -> None:
    """A denied registration is logged by UID, and a denied request by service."""
    gateway_uid, worker_uid = (pwd.getpwnam(name).pw_uid for name in (GATEWAY_USER, WORKER_USER))
    assert set(multi_user_scenario_results["denials"]) >= {
        f"uid {gateway_uid} console",
        f"uid {gateway_uid} watchdog",
        f"uid {worker_uid} console",
        "gateway ",
    }


def test_mesh_works_with_separate_users(multi_user_scenario_results: dict[str, Any]) -> None:
    """Covers joining, renewal on both nodes, a hook run as another user, and a restart."""
    assert multi_user_scenario_results["mesh"] == {
        "hook_ran_as": [HOOK_USER],
        "key_mode": "0o640",
        "members": 2,
    }
    assert multi_user_scenario_results["restarted"]["same_certificate"]
    assert multi_user_scenario_results["restarted"]["audit"] == 0


def test_node_works_when_only_the_watchdog_is_root(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    """With `renewal` and `console` users configured, hooks run as the renewal user."""
    assert multi_user_scenario_results["restarted"]["roots"] == ["watchdog"]
    assert multi_user_scenario_results["restarted"]["hook_ran_as"] == WORKER_USER


def test_gateway_user_answers_the_revocation_check(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    assert multi_user_scenario_results["check"] == "member:atlas"


def test_shared_settings_start_their_workers_and_give_notify_its_secret(
    multi_user_scenario_results: dict[str, Any],
) -> None:
    shared = multi_user_scenario_results["shared"]
    assert (shared["holders"], shared["acme"]) == (["atlas"], True)
    assert [signature[:3] for signature in shared["signatures"]] == ["v1="]
    assert shared["users"] == {"acme": GATEWAY_USER, "notify": WORKER_USER}
