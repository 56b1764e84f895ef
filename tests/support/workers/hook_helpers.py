"""Write hooks to a test home and run them."""

import json
import subprocess
import sys
from pathlib import Path

from broker.common.runtime.paths import Paths
from workers.renewal.hookset import build_hook_environment
from workers.shared.certificates.store import CertificateStore


def add_shell_hook(paths: Paths, text: str, **more: object) -> None:
    """Add a `[[hook]]` that runs a shell command."""
    entry = {"name": "web", "command": ["/bin/sh", "-c", text], **more}
    with paths.settings.open("a") as file:
        file.write("[[hook]]\n")
        file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in entry.items())


REPOSITORY = Path(__file__).parents[3]


def write_executable_shell_script(directory: Path, text: str, name: str = "hook.sh") -> str:
    """Write an executable shell script and return its path."""
    path = directory / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("#!/bin/sh\n" + text)
    path.chmod(0o700)
    return str(path)


def is_process_running(pid: int) -> bool:
    """Return whether the process is running. A zombie counts as dead."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state not in {"Z", "X"}


def make_hook_env_without_certificate(paths: Paths) -> dict[str, str]:
    """Return the hook environment of a node that has no certificate."""
    return build_hook_environment(CertificateStore(paths.certificates, "nas"), None)


def append_hooks_to_settings_file(paths: Paths, *hooks: dict[str, object]) -> None:
    """Append `[[hook]]` entries to the settings file."""
    with paths.settings.open("a") as file:
        for hook in hooks:
            file.write("[[hook]]\n")
            for name, value in hook.items():
                file.write(f"{name} = {json.dumps(value)}\n")


def run_hook_test_command(paths: Paths, name: str) -> subprocess.CompletedProcess[str]:
    """Run `python -m workers.renewal --test-hook NAME`."""
    return subprocess.run(
        [sys.executable, "-m", "workers.renewal", paths.settings, "--test-hook", name],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
