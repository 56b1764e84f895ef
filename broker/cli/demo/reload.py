"""Reload hook for the demo's sample service: `python -m broker.cli.demo.reload PIDFILE`.

Like `systemctl reload`, it returns only once the service uses the new certificate, so the probe
that follows sees it.
"""

import os
import signal
import sys
import threading
from pathlib import Path

POLL_ATTEMPTS = 100
POLL_INTERVAL_S = 0.05


def main(argv: list[str]) -> int:
    """Send SIGHUP and wait until the service reports that it serves the live version."""
    pid_file = Path(argv[0])
    live_version = Path(os.environ["CERTMESH_LIVE_DIR"]).resolve().name
    os.kill(int(pid_file.read_text()), signal.SIGHUP)
    for _ in range(POLL_ATTEMPTS):
        if pid_file.with_suffix(".served").read_text() == live_version:
            return 0
        threading.Event().wait(POLL_INTERVAL_S)
    sys.stderr.write(f"the service did not load certificate version {live_version}\n")
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
