"""A helper program that kills itself partway through installing a certificate.

`python certstore_victim.py DIRECTORY STEP` reads the leaf, issuing and root certificates as hex
lines from stdin, and dies at the STEP-th durable file operation. With a VERSION as third argument,
it makes that stored version live instead of installing one.
"""

import os
import signal
import sys
from pathlib import Path

from workers.shared.certificates.store import CertificateStore


class CrashInjector:
    """Counts the store's steps and kills the process at the chosen one."""

    def __init__(self, crash_at: int) -> None:
        self._left = crash_at

    def count_step_and_maybe_crash(self, name: str) -> None:
        """Print the step's name and send SIGKILL to this process if it is the chosen step."""
        if self._left == 0:
            sys.stdout.write(name + "\n")
            sys.stdout.flush()
            os.kill(os.getpid(), signal.SIGKILL)
        self._left -= 1


def main() -> None:
    """Install the certificate from stdin, or make an already stored version live."""
    victim = CrashInjector(int(sys.argv[2]))
    store = CertificateStore(Path(sys.argv[1]), "nas", step=victim.count_step_and_maybe_crash)
    if len(sys.argv) > 3:
        store.reactivate_rolled_back_version(sys.argv[3])
        return
    leaf, issuing, root = (bytes.fromhex(line) for line in sys.stdin.read().split())
    store.install(leaf, issuing, root)


if __name__ == "__main__":
    main()
