"""Every revoking command has `--dry-run` and `--wait`."""

import click
import pytest

from broker.cli.api.client import APIClient
from broker.cli.commands import revoking
from broker.cli.root_command import root
from broker.display.duration import Duration
from broker.runtime.exit_codes import Exit
from broker.status import enforcement
from broker.wire.enforcement import Reach
from broker.wire.ids import Service
from broker.wire.revocation_checks import CheckState, GetCheckState
from broker.wire.ssh_trust import SSHHostReport
from tests.support.cli.real_console import running_console
from tests.support.login import helpers as login
from tests.support.mesh.ssh_helpers import make_ssh_public_key, report_ssh, sign_user
from tests.support.revocation.clients import issue

COMMANDS = (
    "cert revoke {guest}",
    "cert revoke db@pi",
    "dashboard withdraw carol",
    "device revoke phone",
    "invite revoke oak",
    "invite revoke web-* --members",
    f"login block {login.ALICE}",
    "login revoke dana@example.org",
    "ssh revoke bob",
    "ssh revoke-ca --current",
    "token revoke ci",
    "worker revoke pi",
    "host revoke pi",
)
RELEASED_DRY_RUNS = {
    "BlockPerson",
    "RevokeCertificate",
    "RevokeInviteWithMembers",
    "RevokeMember",
    "RevokeRemoteWorker",
    "RevokeSSHCA",
    "RevokeSSHUser",
}
"""Every release that knows one of these requests also knows its `dry_run` field."""


@pytest.fixture
def real_mesh(make_mesh):
    mesh = make_mesh("nas", "pi")
    with running_console(mesh["atlas"].broker, lambda: mesh.run(mesh.step_ms)):
        yield mesh


@pytest.fixture
def commands(real_mesh, certmesh, tmp_path):
    """The words of each command, on a mesh in which each has something to revoke."""
    login.enable(atlas := real_mesh["atlas"])
    login.sign_in(atlas)
    login.sign_in(atlas, "dana@example.org")
    sign_user(atlas, "bob", make_ssh_public_key())
    issue(atlas.broker, "phone")
    listed = certmesh("cert", "list", "--all", "--json").body["certificates"]
    for command in (
        "cert grant db --to pi --name db.home.arpa",
        f"dashboard grant carol -o {tmp_path / 'carol.p12'}",
        "invite create oak",
        "invite create web-* --uses 2",
        "token create ci",
        "worker enroll pi",
    ):
        done = certmesh(*command.split(), "--yes")
        assert done.status == Exit.OK, done.err
    serials = {one["kind"]: one["serial"] for one in listed}
    return [command.format_map(serials).split() for command in COMMANDS]


def iter_revoking_commands(group, path=()):
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        if isinstance(command, click.Group):
            yield from iter_revoking_commands(command, (*path, name))
        elif name.startswith(("revoke", "block", "withdraw")):
            yield (*path, name), command


def test_every_revoking_command_has_both_options_and_is_tested_here():
    found = dict(iter_revoking_commands(root))
    assert set(found) == {tuple(command.split()[:2]) for command in COMMANDS}
    for path, command in found.items():
        assert {"dry_run", "wait"} <= {one.name for one in command.params}, path


@pytest.mark.long
def test_dry_run_changes_nothing_in_any_release(real_mesh, certmesh, commands, monkeypatch):
    call, previews = APIClient.call, set()

    def record(api, request):
        if getattr(request, "dry_run", False):
            previews.add(type(request).__name__)
        return call(api, request)

    monkeypatch.setattr(APIClient, "call", record)
    real_mesh.run(5_000)
    ledger = real_mesh["atlas"].broker.ledger
    before = ledger.head.sequence
    serial = commands[0][-1]
    variants = ("device revoke lost --force", f"device revoke phone --serial {serial}")
    for words in (*commands, *map(str.split, variants)):
        for more in ((), ("--yes", "--json", "--wait", "1h")):
            done = certmesh(*words, "--dry-run", *more)
            assert (done.status, ledger.head.sequence) == (Exit.OK, before), (words, done.err)
            assert done.out, words
    assert previews - {"EndAccess"} <= RELEASED_DRY_RUNS  # no release has it without the field


def test_dry_run_fails_as_the_revocation_does(real_broker, certmesh):
    issue(real_broker, "phone")
    for command in (
        "dashboard withdraw nobody",
        "device revoke nobody",
        "device revoke phone --serial abcd",
        "device revoke phone --account abcd",
        f"invite revoke {'a' * 64}",
        "ssh revoke nobody",
        "token revoke nobody",
    ):
        planned = certmesh(*command.split(), "--dry-run").status
        assert planned == certmesh(*command.split(), "--yes").status != Exit.OK, command


@pytest.mark.long
def test_wait_succeeds_once_the_hosts_enforce_it(certmesh, commands):
    for words in commands:
        done = certmesh(*words, "--yes", "--wait", "20s")
        assert done.status == Exit.OK, (words, done.err)


@pytest.mark.long
def test_wait_exits_with_8_while_an_online_host_lacks_it(
    real_mesh, certmesh, commands, monkeypatch
):
    real_mesh["nas"].ask(Service.GATEWAY, GetCheckState("", 1), CheckState)
    report_ssh(real_mesh["nas"], SSHHostReport("served", accepts_users=True, uses_user_krl="yes"))
    real_mesh.run(3_000)
    monkeypatch.setattr(enforcement, "_check_key_holders", lambda *_: Reach(1, lacking=("nas",)))
    monkeypatch.setattr(real_mesh, "_fetch_trust_bundle", lambda *_: None)
    for words in commands:
        real_mesh["nas"].ask(Service.GATEWAY, GetCheckState("", 1), CheckState)
        done = certmesh(*words, "--yes", "--wait", "0s")
        assert done.status == Exit.WAITING, (words, done.out, done.err)
    for command in ("token revoke ci", "device revoke phone"):
        assert certmesh(*command.split(), "--yes").status == Exit.OK


@pytest.mark.parametrize(
    ("proxies", "key_holders"),
    [
        (None, None),
        ({"lacking": [], "ignoring": ["nas"]}, None),
        ({"lacking": [], "ignoring": []}, {"lacking": ["nas"], "ignoring": []}),
    ],
)
def test_only_wait_turns_an_unconfirmed_report_into_status_8(proxies, key_holders):
    report = {"enforcement": {"proxies": proxies, "key_holders": key_holders}}
    assert revoking.get_exit_status(report, ["proxies"], Duration(0)) == Exit.WAITING
    assert revoking.get_exit_status(report, ["proxies"], None) == Exit.OK
