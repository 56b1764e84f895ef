"""Privilege dropping, checked through /proc and by what the process can still do."""

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.runtime.paths import Paths

PROCESS = """
import os, resource, sys
from pathlib import Path
from broker.common.runtime.main import run_process
from broker.common.runtime.privileges import (
    HOOK_PRIVILEGES, KILL_PRIVILEGES, NO_PRIVILEGES, RequiredPrivileges
)
def main(settings, paths):
    {body}
    return 0
sys.exit(run_process(main, privileges={needs}))
"""
STATUS = "print(Path('/proc/self/status').read_text())"
AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root has capabilities to drop")
NONE = "0" * 16


def _run_supervised_process(
    paths: Paths, body: str, *, needs: str = "NO_PRIVILEGES", before: tuple[str, ...] = ()
) -> str:
    """Run a process as supervisord starts one, and return what it printed."""
    program = PROCESS.format(body=body, needs=needs)
    done = subprocess.run(
        [*before, sys.executable, "-c", program, str(paths.settings)],
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def _parse_proc_status(text: str) -> dict[str, str]:
    pairs = (line.partition(":") for line in text.splitlines())
    return {name: value.strip() for name, _, value in pairs}


def test_process_sets_no_new_privs(paths: Paths) -> None:
    """A compromised gateway cannot gain privileges through `su` or `sudo`."""
    assert _parse_proc_status(_run_supervised_process(paths, STATUS))["NoNewPrivs"] == "1"


@AS_ROOT
def test_root_process_drops_all_capability_sets(paths: Paths) -> None:
    """The capability bounding set is dropped too, which also limits child processes."""
    status = _parse_proc_status(_run_supervised_process(paths, STATUS))
    sets = ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")
    assert [status[name] for name in sets] == [NONE] * 5


@AS_ROOT
def test_child_of_root_process_regains_no_capabilities(paths: Paths) -> None:
    """By default, exec as uid 0 restores all capabilities; see capabilities(7)."""
    body = "import subprocess; subprocess.run(['cat', '/proc/self/status'], check=True)"
    status = _parse_proc_status(_run_supervised_process(paths, body))
    assert (status["CapEff"], status["NoNewPrivs"]) == (NONE, "1")


@AS_ROOT
def test_cap_net_bind_service_is_kept_only_for_own_privileged_port(paths: Paths) -> None:
    paths.settings.write_text('[listen]\nenroll = "127.0.0.1:443"\n')
    listener = _parse_proc_status(
        _run_supervised_process(
            paths, STATUS, needs="RequiredPrivileges(listens=('enroll', 'mesh'))"
        )
    )
    other = _parse_proc_status(
        _run_supervised_process(paths, STATUS, needs="RequiredPrivileges(listens=('dashboard',))")
    )
    assert int(listener["CapEff"], 16) == 1 << 10
    assert int(listener["CapBnd"], 16) == 1 << 10
    assert other["CapEff"] == NONE


@AS_ROOT
def test_watchdog_keeps_only_cap_kill(paths: Paths) -> None:
    assert (
        int(
            _parse_proc_status(_run_supervised_process(paths, STATUS, needs="KILL_PRIVILEGES"))[
                "CapEff"
            ],
            16,
        )
        == 1 << 5
    )


def test_renewal_process_keeps_privileges_for_hooks(paths: Paths) -> None:
    status = _parse_proc_status(_run_supervised_process(paths, STATUS, needs="HOOK_PRIVILEGES"))
    own = _parse_proc_status(subprocess.check_output(["cat", "/proc/self/status"], text=True))
    assert status["NoNewPrivs"] == own["NoNewPrivs"]
    assert status["CapEff"] == own["CapEff"]


@pytest.mark.long
@AS_ROOT
def test_only_non_root_renewal_process_may_use_sudo(paths: Paths) -> None:
    program = (
        "import os, sys; from pathlib import Path;"
        " from broker.common.runtime import privileges as p;"
        " from broker.common.settings.sections import Settings;"
        " from broker.common.runtime.paths import Paths;"
        f" home = Path({str(paths.home)!r}); os.setgroups([]); os.setresuid(65534, 65534, 65534);"
        " p.drop_privileges(getattr(p, sys.argv[1]), Paths(home, home, home), Settings());"
        " print(Path('/proc/self/status').read_text())"
    )
    status = {
        needs: _parse_proc_status(
            subprocess.check_output([sys.executable, "-c", program, needs], text=True)
        )
        for needs in ("HOOK_PRIVILEGES", "NO_PRIVILEGES")
    }
    assert (
        status["HOOK_PRIVILEGES"]["NoNewPrivs"]
        == _parse_proc_status(_run_supervised_process(paths, STATUS, needs="HOOK_PRIVILEGES"))[
            "NoNewPrivs"
        ]
    )
    assert status["NO_PRIVILEGES"]["NoNewPrivs"] == "1"


@AS_ROOT
def test_root_keeps_file_capabilities_when_another_user_owns_home(paths: Paths) -> None:
    """Containers often run as root on a mounted directory owned by uid 1000."""
    os.chown(paths.home, 65534, 65534)
    body = "(paths.home / 'made').write_text(''); " + STATUS
    status = _parse_proc_status(_run_supervised_process(paths, body))
    assert int(status["CapEff"], 16) == 1 << 1 | 1 << 3


@AS_ROOT
def test_root_can_reach_home_below_another_users_private_directory(paths: Paths) -> None:
    """The home can be in a user's private directory after `sudo certmesh --home ~/mesh init`."""
    inner = paths.home / "mesh"
    inner.mkdir(mode=0o700)
    (inner / "certmesh.toml").write_text("")
    os.chown(paths.home, 65534, 65534)
    paths.home.chmod(0o750)
    body = "(paths.home / 'made').write_text('')"
    _run_supervised_process(replace(paths, home=inner), body)
    assert (inner / "made").exists()


@pytest.mark.long
@AS_ROOT
@pytest.mark.parametrize("key", ["backup.directory", "notify.ntfy_token_file"])
def test_root_can_access_configured_paths_owned_by_other_users(
    paths: Paths, key: str, tmp_path: Path
) -> None:
    directory = tmp_path / "theirs"
    directory.mkdir()
    os.chown(directory, 65534, 65534)
    directory.chmod(0o700)
    (directory / "token").write_text("")
    section, _, name = key.partition(".")
    value = directory if name == "directory" else directory / "token"
    target = 'ntfy = "https://ntfy.example/x"\n' if section == "notify" else ""
    paths.settings.write_text(f'[{section}]\n{target}{name} = "{value}"\n')
    _run_supervised_process(
        paths,
        f"os.listdir({str(directory)!r})",
        needs=f"RequiredPrivileges(path_settings=({key!r},))",
    )
    assert _parse_proc_status(_run_supervised_process(paths, STATUS))["CapEff"] == NONE


@pytest.mark.parametrize("needs", ["NO_PRIVILEGES", "HOOK_PRIVILEGES"])
def test_core_dumps_and_ptrace_are_disabled(paths: Paths, needs: str) -> None:
    """Keys are in memory, so no core dump may be written.

    RLIMIT_CORE does not stop a piped core pattern (see core(5)), so the process must also be
    non-dumpable.
    """
    body = (
        "import ctypes; print(resource.getrlimit(resource.RLIMIT_CORE)[0],"
        " ctypes.CDLL(None).prctl(3, 0, 0, 0, 0))"
    )
    before = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (before[1], before[1]))
    try:
        assert _run_supervised_process(paths, body, needs=needs).split() == ["0", "0"]
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, before)


@AS_ROOT
def test_process_without_cap_setpcap_starts_and_drops_other_sets(paths: Paths) -> None:
    before = ("setpriv", "--bounding-set", "-setpcap", "--inh-caps", "-setpcap")
    status = _parse_proc_status(_run_supervised_process(paths, STATUS, before=before))
    assert (status["CapEff"], status["CapPrm"], status["NoNewPrivs"]) == (NONE, NONE, "1")


def test_foreground_process_keeps_its_capabilities(paths: Paths) -> None:
    """`certmesh backup restore`, run as root, writes into the broker user's directories."""
    program = PROCESS.format(body=STATUS, needs="NO_PRIVILEGES")
    line = [sys.executable, "-c", program, str(paths.settings), "--foreground"]
    status = _parse_proc_status(subprocess.check_output(line, text=True, timeout=20))
    own = _parse_proc_status(subprocess.check_output(["cat", "/proc/self/status"], text=True))
    assert status["CapEff"] == own["CapEff"]
