"""What the .deb and the .rpm run around the restart of an upgrade.

Before it, they keep the node's role. The package's unit does the same, but an older unit in
/etc/systemd/system may hide it. After it, with `--wait`, they let the node come back, so that the
operator's next command finds it.
"""

import socket
import sys

from broker.cli.context import SETTINGS_FILE, SYSTEM_HOME
from broker.cli.node.privileges import switch_to_home_owner_temporarily
from broker.cli.service import restart
from broker.cli.settings_backup import load_valid_part_of_settings
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.runtime.paths import resolve_node_paths

START_TIMEOUT_MS = 20_000


def wait_until_started() -> None:
    file = SYSTEM_HOME / SETTINGS_FILE
    with switch_to_home_owner_temporarily(SYSTEM_HOME):
        path = str(resolve_node_paths(file, load_valid_part_of_settings(file)).api_socket)
        poll_until_result_or_timeout(lambda: _accepts_connections(path) or None, START_TIMEOUT_MS)


def _accepts_connections(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        return probe.connect_ex(path) == 0


if __name__ == "__main__":
    if sys.argv[1:] == ["--wait"]:
        wait_until_started()
    else:
        restart.announce(SYSTEM_HOME)
