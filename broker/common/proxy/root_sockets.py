"""Where a node reaches the root units that serve its host's sites."""

from pathlib import Path
from typing import Literal

from broker.common.host import systemd

Job = Literal["inspect", "disconnect"]


def locate(home: Path, job: Job) -> str:
    """Return a unit's socket. It exists only while the node in `home` needs the unit."""
    return f"/run/{systemd.get_unit_stem(home)}-{job}.sock"
