"""Makes a fork of supervisord behave like a freshly started interpreter.

By this point supervisord has closed its descriptors and set the user, directory and umask. Its
Python objects remain and must never be finalized, because closing one would close a descriptor that
has since been reused. They are therefore frozen against garbage collection, supervisord's frames
stay on the stack, and the process exits without returning to them.
"""

import atexit
import gc
import os
import runpy
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from site import execsitecustomize, execusercustomize
from typing import NoReturn

from workers.shared.supervisord.proctitle import set_process_title

_FLAGS = ("-P",)


_SITE_HOOKS = {"sitecustomize": execsitecustomize, "usercustomize": execusercustomize}
"""The site and user hooks that run at every interpreter start (see the `site` module)."""


def parse_python_dash_m_module_name(filename: str, argv: Sequence[str]) -> str:
    """Return MODULE if the command is `python -m MODULE` for this interpreter, else ""."""
    args = [arg for arg in argv[1:] if arg not in _FLAGS]
    is_module = len(args) > 1 and args[0] == "-m" and filename == sys.executable
    return args[1] if is_module else ""


def has_same_python_env(environ: Mapping[str, str]) -> bool:
    """Return whether `environ` has the same PYTHON* variables as this process."""
    variables = [
        {name: value for name, value in source.items() if name.startswith("PYTHON")}
        for source in (environ, os.environ)
    ]
    return variables[0] == variables[1]


def run_in_process(module: str, argv: Sequence[str], environ: Mapping[str, str]) -> NoReturn:
    """Run as `python -m module` with this argv and environment, then exit."""
    status = 1
    try:
        gc.freeze()
        _reset_process_state(environ)
        set_process_title(argv)
        sys.argv = list(argv[argv.index(module) :])
        sys.orig_argv = list(argv)
        status = _run_module_as_main(module)
        threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 (as `multiprocessing` does in a fork)
        atexit._run_exitfuncs()  # noqa: SLF001
        sys.stdout.flush()
        sys.stderr.flush()
    except Exception:  # noqa: BLE001 (top of the process: print it as the interpreter would)
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(status)


def _reset_process_state(environ: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environ)
    for signum in signal.valid_signals():
        if callable(signal.getsignal(signum)):
            signal.signal(signum, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # type: ignore[misc]  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False)  # type: ignore[misc]  # noqa: SIM115
    sys.stderr = sys.__stderr__ = open(  # type: ignore[misc]  # noqa: SIM115
        2, "w", buffering=1, errors="backslashreplace", closefd=False
    )


def _run_module_as_main(module: str) -> int:
    """Run a module as `__main__` and return its exit status."""
    # runpy warns if the module is already imported.
    sys.modules.pop(f"{module}.__main__", None)
    try:
        for name, execute in _SITE_HOOKS.items():
            if sys.modules.pop(name, None) is not None:
                execute()
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as exit_request:
        if exit_request.code is None or isinstance(exit_request.code, int):
            return exit_request.code or 0
        sys.stderr.write(f"{exit_request.code}\n")
        return 1
    except BaseException:  # noqa: BLE001 (top of the process: print it as the interpreter would)
        sys.excepthook(*sys.exc_info())
        return 1
    return 0
