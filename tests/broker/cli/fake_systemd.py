"""A fake machine with systemd, for the `service` commands."""

from pathlib import Path

import msgspec

from tests.support.cli.sample_views import membership

STUB_TOOL_SCRIPT = """#!/bin/sh
# One program for systemctl and the other system tools; the account is a file.
here=$(dirname "$0"); name=$(basename "$0")
test "$name" = getent || echo "$name $*" >> "$here/said"
for word in "$@"; do test -e "$here/refuse-$word" && { echo "refused: $word" >&2; exit 1; }; done
case $name in
    systemd-sysusers) touch "$here/account";;
    userdel) rm "$here/account";;
    getent) test -e "$here/account" || exit 2; echo "certmesh:x:12345:12345::/:/bin/false";;
    systemctl) case "$*" in *show*) cat "$here/state";; esac;;
    journalctl) echo "the disk is read-only";;
esac
"""


class FakeSystemdMachine:
    """A fake machine: a root directory with stub versions of systemctl and related tools."""

    def __init__(self, root: Path) -> None:
        self.root, self.tools = root, root / "opt/certmesh/bin"
        self.home = root / "var/lib/certmesh"
        self.unit = root / "etc/systemd/system/certmesh.service"
        self.etc = root / "etc/certmesh"
        self.tools.mkdir(parents=True)
        programs = ("systemctl", "loginctl", "systemd-sysusers", "userdel", "getent", "journalctl")
        for name in (*programs, "python3", "certmesh"):
            (self.tools / name).write_text(STUB_TOOL_SCRIPT)
            (self.tools / name).chmod(0o755)
        (self.tools / "state").write_text("ActiveState=active\nUnitFileState=enabled\n")
        (root / "run/systemd/system").mkdir(parents=True)
        (root / "etc/systemd/system").mkdir(parents=True)
        (root / "var/lib").mkdir(parents=True)

    def fail_on_argument(self, word: str) -> None:
        """Make every stub tool fail when it receives `word` as an argument."""
        (self.tools / f"refuse-{word}").touch()

    @property
    def commands_run(self) -> list[str]:
        """The command lines that the stub tools received."""
        file = self.tools / "said"
        return file.read_text().splitlines() if file.exists() else []

    def files(self) -> set[str]:
        """Return every path under the root, excluding the stub tools."""
        found = (path for path in self.root.rglob("*") if self.tools not in path.parents)
        return {str(path.relative_to(self.root)) for path in found}

    def create_node(self) -> None:
        """Create a node home owned by root."""
        self.home.mkdir()
        (self.home / "certmesh.toml").write_text("")
        (self.home / "membership.json").write_bytes(msgspec.json.encode(membership()))
