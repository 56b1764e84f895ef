"""Tests that a program forked from the preloaded supervisord behaves like a new interpreter."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from supervisor.options import ServerOptions

from broker.common.runtime.heap_sharing import HeapSharing
from workers.shared.supervisord import heap, member_groups
from workers.shared.supervisord.child import parse_python_dash_m_module_name
from workers.shared.supervisord.preload import PROGRAMS, PreloadedPrograms
from workers.shared.supervisord.server_options import PreloadingServerOptions

FORK_PROGRAM = """
import os, signal, sys
from workers.shared.supervisord.child import run_in_process
signal.signal(signal.SIGTERM, lambda *_: None)
child = os.fork()
if child == 0:
    run_in_process(sys.argv[1], sys.argv[2:], {"ONLY": "this", "PATH": os.environ["PATH"]})
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""
PEER_IDENTITY_PROGRAM = """
import sys
from workers.shared.supervisord.preload import PreloadedPrograms
PreloadedPrograms.load()
before = set(sys.modules)
from workers.gateway.peer_identity import read_from_certificate
decoded = {
    "subject": [[("commonName", "birch")]],
    "serialNumber": "01",
    "notAfter": "Mar 10 15:57:51 2027 GMT",
}
print(read_from_certificate(b"", decoded, "127.0.0.2").host, *set(sys.modules) - before)
"""
THREAD_COUNT_PROGRAM = """
import os
from workers.shared.supervisord.preload import PreloadedPrograms
warm = PreloadedPrograms.load()
import zmq
print(len(os.listdir("/proc/self/task")), zmq.Context._instance, warm.is_current())
"""
STOP_PROGRAM = """
import os, select, signal
from broker.common.runtime.heap_sharing import HeapSharing
from workers.shared.supervisord.preload import PreloadedPrograms
from workers.shared.supervisord.server_options import PreloadingServerOptions
options = PreloadingServerOptions(PreloadedPrograms.load("none"), HeapSharing.DISABLED)
options.setsignals()
child = options.fork()
if child == 0:
    select.select([], [], [], 10)
    os._exit(0)
os.killpg(child, signal.SIGTERM)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""
MODULE = "tests.workers.shared.forked"


SITECUSTOMIZE_PROGRAM = f"""
import sys
sys.modules.pop("sitecustomize", None)
sys.path.insert(0, "PLACE")
import sitecustomize
{FORK_PROGRAM}"""


def run_module_in_forked_child(
    *arguments: str, program: str = FORK_PROGRAM
) -> subprocess.CompletedProcess[str]:
    """Run the test module in a forked child with the given arguments."""
    line = [sys.executable, "-P", "-m", MODULE, *arguments]
    return subprocess.run(
        [sys.executable, "-c", program, MODULE, *line],
        input="hello\n",
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


def parse_child_process_state(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """Return the process state that the forked module printed as JSON."""
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[0])
    return found


def test_forked_program_has_its_own_argv_environment_signals_and_streams() -> None:
    done = run_module_in_forked_child("0", "a b")
    assert (done.returncode, done.stderr) == (0, "")
    found = parse_child_process_state(done)
    arguments = [sys.executable, "-P", "-m", MODULE, "0", "a b"]
    assert found == {
        "argv": ["0", "a b"],
        "name": "__main__",
        "line": "\0".join(arguments),
        "environ": {"ONLY": "this", "PATH": os.environ["PATH"]},
        "handled": ["SIGINT"],
        "loop": 42,
        "input": "hello\n",
    }


@pytest.mark.parametrize(
    ("how", "status", "said"),
    [
        ("3", 3, ""),
        ("none", 0, ""),
        ("words", 1, "why\n"),
        ("crash", 1, "RuntimeError: as asked\n"),
    ],
)
def test_forked_program_joins_threads_runs_atexit_and_sets_exit_status(
    how: str, status: int, said: str
) -> None:
    done = run_module_in_forked_child(how)
    assert done.returncode == status
    assert done.stderr.endswith(said)
    assert done.stdout.splitlines()[1:] == ["the thread is done", "the last word"]


def test_forked_program_runs_sitecustomize(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.stderr.write(sys.orig_argv[-1])")
    done = run_module_in_forked_child(
        "0", "mine", program=SITECUSTOMIZE_PROGRAM.replace("PLACE", str(tmp_path))
    )
    assert (done.returncode, done.stderr.endswith("mine" + "mine")) == (0, True)


@pytest.mark.long
def test_preloading_is_disabled_if_pythonpath_is_set() -> None:
    """Code on PYTHONPATH could not patch modules that are already imported."""
    code = "from workers.shared.supervisord.preload import PreloadedPrograms"
    code += "; print(len(PreloadedPrograms.load().programs))"
    for pythonpath, count in (("", len(PROGRAMS)), ("/nowhere", 0)):
        done = subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONPATH": pythonpath},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        )
        assert int(done.stdout) == count


@pytest.mark.long
def test_preloading_is_disabled_if_a_module_fails_to_import() -> None:
    code = "import sys; sys.modules['aiohttp'] = None; from workers.shared.supervisord.preload "
    code += "import PreloadedPrograms; print(len(PreloadedPrograms.load().programs))"
    arguments = [sys.executable, "-c", code]
    done = subprocess.run(arguments, capture_output=True, text=True, check=True, timeout=60)
    assert int(done.stdout) == 0


@pytest.mark.long
def test_preloading_leaves_out_what_an_idle_node_does_not_need() -> None:
    code = "import sys; from workers.shared.supervisord.preload import PreloadedPrograms as P; "
    code += "P.load(); print(*(name for name, module in sys.modules.items() if module))"
    arguments = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(arguments, capture_output=True, text=True, check=True, timeout=60)
    unneeded = {"charset_normalizer", "difflib", "broker.common.certfiles.loader"}
    assert {"requests", *unneeded} & {*done.stdout.split()} == {"requests"}
    assert not done.stderr


def test_parse_module_name_accepts_only_modules_run_by_this_interpreter() -> None:
    own = sys.executable
    assert parse_python_dash_m_module_name(own, [own, "-P", "-m", "broker", "x"]) == "broker"
    assert parse_python_dash_m_module_name(own, [own, "-m", "broker", "x"]) == "broker"
    assert (
        parse_python_dash_m_module_name("/usr/bin/python3", ["/usr/bin/python3", "-m", "broker"])
        == ""
    )
    assert parse_python_dash_m_module_name(own, [own, "program.py"]) == ""
    assert parse_python_dash_m_module_name(own, [own, "-I", "-m", "broker"]) == ""
    assert parse_python_dash_m_module_name("/bin/cat", ["cat"]) == ""


@pytest.mark.long
def test_preloading_starts_no_thread_and_no_zmq_context() -> None:
    """Threads and ZeroMQ contexts do not survive a fork, so the child would hang."""
    done = subprocess.run(
        [sys.executable, "-c", THREAD_COUNT_PROGRAM],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert done.stdout.split() == ["1", "None", "True"]


def test_preloaded_modules_are_detected_as_outdated_after_a_source_file_changes(
    tmp_path: Path,
) -> None:
    """Otherwise forked programs would keep running the old release after an upgrade."""
    module = tmp_path / "module.py"
    module.write_text("A = 1\n")
    preloaded = PreloadedPrograms.from_files(frozenset(PROGRAMS), (str(module),))
    assert preloaded.is_current()
    module.write_text("A = 22\n")
    assert not preloaded.is_current()
    module.unlink()
    assert not preloaded.is_current()


def test_sharing_is_reported_as_outdated_once_a_program_starts_after_a_file_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServerOptions, "fork", lambda _: 1)
    monkeypatch.setattr(ServerOptions, "make_http_servers", lambda *_: [])
    monkeypatch.setattr(heap, "fill_gaps", lambda _: None)
    library = tmp_path / "libssl.so"
    library.write_text("old")
    preloaded = PreloadedPrograms.from_files(frozenset(PROGRAMS), (str(library),))
    options = PreloadingServerOptions(preloaded, HeapSharing.ACTIVE)
    options.rpcinterface_factories = []
    options.server_configs = []
    options.make_http_servers(None)
    ((_, create_interface, _),) = options.rpcinterface_factories
    interface = create_interface(None)

    options.fork()
    library.write_text("newer")
    assert interface.get_heap_sharing() == HeapSharing.ACTIVE  # the running programs still share
    options.fork()
    assert interface.get_heap_sharing() == HeapSharing.OUTDATED


def test_preloaded_files_are_checked_once_at_the_start_and_again_for_each_later_program(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ServerOptions, "fork", lambda _: 1)
    monkeypatch.setattr(os, "setpgid", Mock())
    monkeypatch.setattr(member_groups.Supervisor, "runforever", Mock())
    preloaded = Mock()
    options = PreloadingServerOptions(preloaded, HeapSharing.DISABLED)
    supervisor = member_groups.SelectiveSupervisor((), options)
    supervisor.process_groups["pool"] = Mock(transition=lambda: (options.fork(), options.fork()))
    supervisor.runforever()
    assert preloaded.is_current.call_count == 1
    options.fork()
    assert preloaded.is_current.call_count == 2


@pytest.mark.long
def test_program_that_is_stopped_right_after_the_fork_gets_the_signal() -> None:
    done = subprocess.run([sys.executable, "-c", STOP_PROGRAM], capture_output=True, check=False)
    assert done.stdout == b"-15\n", done.stderr


def test_preloaded_files_include_system_libraries() -> None:
    """Otherwise a restarted program would keep an outdated libssl."""
    names = {Path(file).name for file in PreloadedPrograms.load("none").files.split("\0")}
    assert any(name.startswith(("libc.so", "libc-", "ld-musl")) for name in names)


def test_every_program_in_supervisord_conf_is_preloaded() -> None:
    table = Path("supervisord.conf").read_text(encoding="utf-8")
    started = {
        line.split()[3] for line in table.splitlines() if line.startswith("command=python -P -m ")
    }
    assert started == set(PROGRAMS)


@pytest.mark.long
def test_program_missing_from_supervisord_conf_is_not_preloaded() -> None:
    code = "import sys; from workers.shared.supervisord.preload import PreloadedPrograms"
    code += "; warm = PreloadedPrograms.load(sys.argv[1])"
    code += "; print(*warm.programs, 'joserfc' in sys.modules, 'dns' in sys.modules)"
    table = "[program:gateway]\ncommand=python -P -m workers.gateway certmesh.toml\n"
    arguments = [sys.executable, "-c", code, table]
    done = subprocess.run(arguments, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.split() == ["workers.gateway", "False", "False"]


@pytest.mark.long
def test_identifying_a_peer_imports_nothing_after_preloading() -> None:
    """An import in the gateway would copy shared pages."""
    arguments = [sys.executable, "-c", PEER_IDENTITY_PROGRAM]
    done = subprocess.run(arguments, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.split() == ["birch"]
