"""Keep the node's role through an upgrade. The .deb and the .rpm run this before the restart."""

from pathlib import Path

from broker.cli.context import SETTINGS_FILE, SYSTEM_HOME
from broker.cli.node.privileges import switch_to_home_owner_temporarily
from broker.cli.settings_backup import load_valid_part_of_settings
from broker.runtime import restart_note
from broker.runtime.paths import resolve_node_paths


def announce_restart(home: Path) -> None:
    """Write the note as the node's user, whose settings choose the directory."""
    file = home / SETTINGS_FILE
    with switch_to_home_owner_temporarily(home):
        restart_note.write(resolve_node_paths(file, load_valid_part_of_settings(file)))


if __name__ == "__main__":
    announce_restart(SYSTEM_HOME)
