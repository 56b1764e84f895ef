"""Keep the node's role through an upgrade. The .deb and the .rpm run this before the restart.

The package's unit does the same, but an older unit in /etc/systemd/system may hide it.
"""

from broker.cli.context import SYSTEM_HOME
from broker.cli.service import restart

if __name__ == "__main__":
    restart.announce(SYSTEM_HOME)
