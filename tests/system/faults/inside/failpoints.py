"""Failpoints: named points at which a process kills itself, with no hooks in the product code.

Selected functions are wrapped wherever they were imported, creating the points `name.before` and
`name.after`. A control file containing `POINT NTH` selects the point. It is read at every point, so
a running process can be armed. The kill is a SIGKILL: no `finally` block or flush runs.

While a file with the control file's name plus `.hits` exists, every point reached is appended to
it.
"""

import functools
import importlib
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

VARIABLE = "CERTMESH_FAILPOINT"
WEAKENED = "CERTMESH_WEAKENED"
"""Selects a durability guarantee to disable, to check that the harness detects its loss."""

BROKER = (
    ("write-new", "broker.common.runtime.files", "create_and_fsync_file"),
    ("sync-names", "broker.common.runtime.files", "fsync_directory"),
    ("write-atomic", "broker.common.runtime.files", "write_atomic"),
    ("row", "broker.server.ledger.journal.chain", "insert"),
    ("head", "broker.server.ledger.journal.chain", "write_head"),
    ("fold", "broker.server.ledger.projections.projection", "apply_record_and_append_to_journal"),
    ("begin", "broker.server.ledger.transactions", "Store.begin"),
    ("commit", "broker.server.ledger.transactions", "Store.commit"),
    ("remember", "broker.server.ledger.local.state", "LocalState.store_reply"),
    ("decide", "broker.server.engine.core.dispatch", "Dispatcher.dispatch"),
    ("finish", "broker.server.engine.core.dispatch", "Dispatcher.finish"),
    ("answer", "broker.server.engine.core.loop", "_encode_reply"),
    ("send", "broker.server.engine.core.loop", "BrokerLoop._send"),
    ("publish", "broker.server.engine.core.loop", "BrokerLoop._publish"),
    ("tick", "broker.server.periodic", "PeriodicTasks.run"),
    ("job", "broker.server.engine.core.background", "BackgroundJobs._run_job"),
)

RENEWAL = (
    ("write-new", "broker.common.runtime.files", "create_and_fsync_file"),
    ("sync-names", "broker.common.runtime.files", "fsync_directory"),
    ("write-atomic", "broker.common.runtime.files", "write_atomic"),
)


class _FailpointHitCount:
    """The current control file content, and the hit count since it last changed."""

    order = ""
    count = 0


def install_failpoints(program: str) -> None:
    """Install the failpoints for `program`, the module name passed to `python -m`."""
    disable_durability_guarantee(os.environ.get(WEAKENED, ""))
    for name, module, path in BROKER if program == "broker" else RENEWAL:
        owner: Any = importlib.import_module(module)
        *classes, attribute = path.split(".")
        for part in classes:
            owner = getattr(owner, part)
        inner = getattr(owner, attribute)
        outer = _wrap_with_failpoints(name, inner)
        for holder in (owner, *_find_modules_importing_function(attribute, inner)):
            setattr(holder, attribute, outer)


def record_failpoint_and_die_if_armed(point: str) -> None:
    """Record a hit of `point`, and SIGKILL this process if the control file selects it."""
    control = Path(os.environ[VARIABLE])
    hits = control.with_name(control.name + ".hits")
    if hits.exists():
        with hits.open("a") as file:
            file.write(f"{point}\n")
    try:
        command = control.read_text()
    except FileNotFoundError:
        return
    if command != _FailpointHitCount.order:
        _FailpointHitCount.order, _FailpointHitCount.count = command, 0
    wanted, _, nth = command.partition(" ")
    if wanted != point:
        return
    _FailpointHitCount.count += 1
    if _FailpointHitCount.count >= int(nth):
        os.kill(os.getpid(), signal.SIGKILL)


def disable_durability_guarantee(what: str) -> None:
    """Deliberately weaken durability, to prove that the power cut tests detect data loss.

    `what` is `synchronous=NORMAL` (weaker SQLite syncing) or `names` (no directory fsync).
    """
    if what.startswith("synchronous="):
        file: Any = importlib.import_module("broker.server.ledger.sqlite.file")
        strong = file.configure

        def configure(path: Path, connection: Any) -> None:
            strong(path, connection)
            connection.execute(f"PRAGMA {what}")

        file.configure = configure
    elif what == "names":
        files: Any = importlib.import_module("broker.common.runtime.files")
        files.fsync_directory = lambda _path: None


def _find_modules_importing_function(name: str, function: object) -> list[object]:
    """Return the modules that already imported the function, as in a fork of supervisord."""
    ours = (one for key, one in sys.modules.items() if key.startswith(("broker", "workers")))
    return [module for module in ours if vars(module).get(name) is function]


def _wrap_with_failpoints(name: str, inner: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(inner)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        record_failpoint_and_die_if_armed(f"{name}.before")
        result = inner(*args, **kwargs)
        record_failpoint_and_die_if_armed(f"{name}.after")
        return result

    return wrapper
