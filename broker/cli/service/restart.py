"""Keep the node's role through a restart by systemd. The units run this in `ExecStop=`.

Usage: python -m broker.cli.service.restart HOME
"""

import sys
from pathlib import Path

from broker.cli.context import SETTINGS_FILE
from broker.cli.node.privileges import switch_to_home_owner_temporarily
from broker.cli.settings_backup import load_valid_part_of_settings
from broker.common.runtime import restart_note
from broker.common.runtime.paths import resolve_node_paths


def announce(home: Path) -> None:
    """Write the note as the node's user, whose settings choose the directory."""
    file = home / SETTINGS_FILE
    with switch_to_home_owner_temporarily(home):
        restart_note.write(resolve_node_paths(file, load_valid_part_of_settings(file)))


if __name__ == "__main__":
    announce(Path(sys.argv[1]))
