"""Generate the example output of read-only commands, for the site's page of commands.

The real CLI runs with a frozen clock against a fake console that serves `tests.support.small_mesh`.
"""

from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import msgspec
from click.testing import CliRunner

from broker.cli.root_command import root
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.sections import Settings
from tests.support.cli.fake_console import running_fake_console
from tests.support.cli.sample_views import NOW, membership
from tests.support.small_mesh import build_console_responses

COMMANDS = (
    "status",
    "status -v",
    "status --compliance",
    "ps",
    "events",
    "host list",
    "host show pi",
    "device list",
    "device show printer",
    "standby list",
    "peers",
    "review list",
    "review show pi",
    "approval list",
    "invite list",
    "cert show",
    "hook list",
    "hook log",
    "notify list",
    "audit show",
    "audit verify",
    "backup list",
    "ca show",
    "ca policy show",
    "ca slot list",
    "ca rollover status",
    "token list",
    "worker list",
)


def render_example_output() -> dict[str, str]:
    """Map each of `COMMANDS` to its transcript, as Markdown."""
    with TemporaryDirectory(prefix="cms-", dir="/tmp") as directory:
        home = Path(directory)
        paths = resolve_node_paths(home / "certmesh.toml", Settings())
        paths.run.mkdir()
        paths.settings.touch()
        paths.membership.write_bytes(msgspec.json.encode(membership()))
        with running_fake_console(paths.api_socket) as console, patch("time.time", lambda: NOW):
            for path, reply in build_console_responses().items():
                console.answer("GET", path, reply)
                console.answer("GET", f"{path}?*", reply)
            return {arguments: _render_command_output(home, arguments) for arguments in COMMANDS}


def _render_command_output(home: Path, arguments: str) -> str:
    result = CliRunner().invoke(root, ["--home", str(home), *arguments.split()])
    output = result.output.replace(f" --home {home}", "").rstrip()
    status = (
        f"\n\nThis example exits with status {result.exit_code}."
        if result.exit_code != Exit.OK
        else ""
    )
    return f"```text\n$ certmesh {arguments}\n{output}\n```{status}"
