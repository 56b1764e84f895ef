"""`python -m workers.enroll SETTINGS`: join or leave a mesh. Reads its request from stdin."""

import sys

from broker.common.runtime.main import run_process
from workers.enroll.stdio import enroll


def main() -> int:
    return run_process(enroll)


if __name__ == "__main__":
    sys.exit(main())
