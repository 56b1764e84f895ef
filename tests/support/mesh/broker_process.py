"""Create a mesh on disk, and run its broker as a process."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.mesh.in_process_broker import InProcessBroker


def spawn_broker(broker: InProcessBroker) -> subprocess.Popen[bytes]:
    """Start `python -m broker` with this node's settings file."""
    command = [sys.executable, "-m", "broker", str(broker.paths.settings), "--foreground"]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)


@contextmanager
def run_broker_process(broker: InProcessBroker) -> Iterator[subprocess.Popen[bytes]]:
    """Run a broker process for the duration of the `with` block."""
    process = spawn_broker(broker)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def create_stopped_mesh(home: Path, **ca: int) -> InProcessBroker:
    """Create a mesh whose broker is not running."""
    broker = InProcessBroker.create_with_new_mesh(home, ca=ca)
    broker.ledger.close()
    lines = "".join(f"{key} = {value}\n" for key, value in ca.items())
    broker.paths.settings.write_text(
        '[node]\nname = "atlas"\n[listen]\nenroll = "127.0.0.1:7642"\nmesh = "127.0.0.1:7643"\n'
        f"[ca]\n{lines}"
    )
    return broker
