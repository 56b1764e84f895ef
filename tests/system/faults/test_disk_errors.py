"""On a full, read-only or failing disk, the broker returns storage errors and then recovers."""

import errno
import secrets
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from broker.wire.authority.ca import CAInfoView, GetCAInfo, LockAuthority
from broker.wire.authority.key_slots import AddKeySlot, RemoveKeySlot
from broker.wire.base import ErrorReply, Reply
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.hosts.roster import ListMembers, MembersView
from broker.wire.node import GetNode, NodeView
from tests.support.faults.shim.disk import (
    ALLOCATING_CALLS,
    MODIFYING_CALLS,
    DiskFaultRule,
    FaultAction,
    LibcCalls,
)
from tests.support.faults.shim.preload_libraries import needs_compiler
from tests.support.namespaces import needs_mount_namespace
from tests.system.faults.crash import CrashEnvironment
from tests.system.faults.faulty_disk import (
    FaultyDiskHarness,
    ask,
    faulty_disk_harness,
    start_broker_with_console_client,
)
from tests.system.faults.retry_cases import CASES, create_mesh_for_retry_cases
from tests.system.faults.retry_runner import find_retry_violation, run_retry_case
from tests.system.faults.standalone_broker import BrokerDiedError, BrokerHome, RawZMQClient

pytestmark = [pytest.mark.faults, needs_compiler]
START_S_MAX = 5.0 * 8
"""Startup takes up to five seconds on an idle machine. The factor allows for load."""


@dataclass(frozen=True)
class DiskFault:
    """A named disk failure mode."""

    name: str
    calls: LibcCalls
    action: FaultAction
    error: int
    part: str = ""

    def rule(self, home: BrokerHome) -> DiskFaultRule:
        """Return the shim rule that applies this fault to the files of `home`."""
        return DiskFaultRule(self.calls, self.action, self.error, f"{home.paths.home}/", self.part)


FULL = DiskFault("full", ALLOCATING_CALLS, FaultAction.FAIL, errno.ENOSPC)
READ_ONLY = DiskFault("read-only", MODIFYING_CALLS, FaultAction.FAIL, errno.EROFS)
DISK_FAULTS = (
    FULL,
    READ_ONLY,
    DiskFault("quota", LibcCalls.WRITE, FaultAction.FAIL, errno.EDQUOT),
    DiskFault("writes-fail", LibcCalls.WRITE, FaultAction.FAIL, errno.EIO),
    DiskFault("syncs-fail", LibcCalls.SYNC, FaultAction.FAIL, errno.EIO),
    DiskFault("short-writes", LibcCalls.WRITE, FaultAction.SHORT, 0, "ledger"),
    DiskFault(
        "all-fails", LibcCalls.READ | LibcCalls.WRITE, FaultAction.FAIL, errno.EIO, "ledger.db"
    ),
)


@pytest.fixture(scope="module")
def shared_disk_harness() -> Iterator[FaultyDiskHarness]:
    """The faulty disk harness, shared by all tests in this module."""
    with faulty_disk_harness() as disk_harness:
        yield disk_harness


@pytest.fixture
def broker_home(shared_disk_harness: FaultyDiskHarness) -> Iterator[BrokerHome]:
    """A broker home on the faulty disk. All faults are cleared after the test."""
    home = BrokerHome.create_with_new_mesh(shared_disk_harness.homes)
    yield home
    shared_disk_harness.disk.clear()
    home.delete_directory_and_log()


def make_invite_request() -> CreateInvite:
    """Return a request that appends a journal entry."""
    return CreateInvite(secrets.token_hex(32), "nas", (), 60, "root")


@pytest.mark.parametrize("fault", DISK_FAULTS, ids=lambda fault: fault.name)
def test_disk_fault_fails_only_writes_and_broker_recovers_without_restart(
    shared_disk_harness: FaultyDiskHarness, broker_home: BrokerHome, fault: DiskFault
) -> None:
    """The error names the file, and no write is lost.

    When reads fail too, SQLite reports an intact file as malformed, which must not stop the broker.
    """
    with start_broker_with_console_client(shared_disk_harness, broker_home) as caller:
        first, pid = ask(caller, make_invite_request()), shared_disk_harness.nursery.pid
        assert isinstance(first, InviteView)
        ask(caller, ListMembers())  # if reads fail, only cached pages can be served
        shared_disk_harness.disk.set(0, fault.rule(broker_home))
        for _ in range(3):
            _assert_storage_error(ask(caller, make_invite_request()), broker_home)
        assert isinstance(ask(caller, GetNode()), NodeView)
        assert isinstance(ask(caller, ListMembers()), MembersView)
        shared_disk_harness.disk.clear()
        again = ask(caller, make_invite_request())
        assert isinstance(again, InviteView), again
        assert (
            shared_disk_harness.nursery.pid,
            shared_disk_harness.nursery.has_broker_exited(),
        ) == (pid, False)
    with broker_home.open_ledger_copy() as ledger:
        assert ledger.verify_chain()[2] is None
        assert ledger.find_corrupt_derived_tables() == ()
        found = {ledger.invite(view.invite_id) is not None for view in (first, again)}
    assert found == {True}


def test_operation_fails_if_its_audit_entry_cannot_be_written(
    shared_disk_harness: FaultyDiskHarness, broker_home: BrokerHome
) -> None:
    """The CA stays unlocked when the lock operation cannot be logged."""
    with start_broker_with_console_client(shared_disk_harness, broker_home) as caller:
        shared_disk_harness.disk.set(0, FULL.rule(broker_home))
        _assert_storage_error(ask(caller, LockAuthority("root")), broker_home)
        shared_disk_harness.disk.clear()
        view = ask(caller, GetCAInfo())
    assert isinstance(view, CAInfoView)
    assert view.state == "unlocked"


def test_ledger_is_reopened_after_failed_sync(
    shared_disk_harness: FaultyDiskHarness, broker_home: BrokerHome
) -> None:
    """The kernel may have dropped the pages, so a second sync would falsely succeed."""
    with start_broker_with_console_client(shared_disk_harness, broker_home) as caller:
        once = DiskFaultRule(
            LibcCalls.SYNC, FaultAction.FAIL, errno.EIO, f"{broker_home.paths.home}/", "-wal", 0, 1
        )
        shared_disk_harness.disk.set(0, once)
        refused, taken = make_invite_request(), make_invite_request()
        _assert_storage_error(ask(caller, refused), broker_home)
        assert isinstance(ask(caller, taken), InviteView)
    with broker_home.open_ledger_copy() as ledger:
        assert ledger.verify_chain()[2] is None
        kept = [ledger.invite(each.secret_hash) is not None for each in (refused, taken)]
    assert kept == [False, True]


@pytest.mark.parametrize("fault", [FULL, READ_ONLY, DISK_FAULTS[-1]], ids=lambda it: it.name)
def test_startup_disk_error_names_the_file_without_traceback(
    shared_disk_harness: FaultyDiskHarness, broker_home: BrokerHome, fault: DiskFault
) -> None:
    """The error must not suggest restoring a backup over an intact ledger."""
    shared_disk_harness.disk.set(0, fault.rule(broker_home))
    shared_disk_harness.nursery.start(broker_home)
    with (
        pytest.raises(BrokerDiedError),
        RawZMQClient(broker_home, shared_disk_harness.nursery, CASES[AddKeySlot].service),
    ):
        pass
    assert shared_disk_harness.nursery.wait() == 1
    log = broker_home.log()
    assert f"certmesh broker: cannot open {broker_home.paths.lock}" in log or "I/O error" in log
    assert "Traceback" not in log
    assert "backup" not in log
    shared_disk_harness.disk.clear()
    with start_broker_with_console_client(shared_disk_harness, broker_home) as caller:
        assert isinstance(ask(caller, make_invite_request()), InviteView)


@needs_mount_namespace
def test_real_read_only_mount_gives_clear_startup_error() -> None:
    """The kernel may be stricter than the shim."""
    home = BrokerHome.create_with_new_mesh()
    try:
        directory, settings = home.paths.home, home.paths.settings
        script = (
            f"mount --bind {directory} {directory} && mount -o remount,ro,bind {directory} && "
            f"exec {sys.executable} -m broker {settings} --foreground"
        )
        command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", script]
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=START_S_MAX
        )
    finally:
        home.delete_directory_and_log()
    assert done.returncode == 1
    assert f"cannot open {home.paths.lock}: Read-only file system" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr


@pytest.mark.parametrize("kind", [AddKeySlot, RemoveKeySlot], ids=lambda kind: kind.__name__)
def test_torn_write_leaves_either_old_or_new_key_slots(
    shared_disk_harness: FaultyDiskHarness, kind: type[AddKeySlot | RemoveKeySlot]
) -> None:
    """The broker is killed halfway through writing a key file or the ledger's WAL."""

    def arm_torn_write(home: BrokerHome, point: str) -> None:
        part, _, number = point.partition(" ")
        tear = DiskFaultRule(
            LibcCalls.WRITE, FaultAction.TEAR, 0, f"{home.paths.home}/", part, int(number or "0"), 1
        )
        shared_disk_harness.disk.set(0, tear)

    lab = CrashEnvironment(
        shared_disk_harness.nursery,
        shared_disk_harness.homes,
        lambda _home: shared_disk_harness.disk.clear(),
        arm_torn_write,
    )
    directory = shared_disk_harness.homes / f"s-{kind.__name__}"
    directory.mkdir(mode=0o700)
    stage, case = create_mesh_for_retry_cases(directory), CASES[kind]
    control = run_retry_case(lab, stage, case, "")
    for point in ("/ca.new/ 0", "/ca.new/ 2", "-wal 0", "-wal 2"):
        outcome = run_retry_case(lab, stage, case, point)
        assert find_retry_violation(case, control, outcome) == "", point


def _assert_storage_error(reply: Reply, home: BrokerHome) -> None:
    assert isinstance(reply, ErrorReply), reply
    assert reply.code == "storage", reply
    assert str(home.paths.ledger) in reply.detail
    assert reply.hint
