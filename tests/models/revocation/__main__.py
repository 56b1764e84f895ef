"""Run the randomized revocation test on many seeds, checking that no revocation is ever undone."""

import argparse
import logging
import sys
import time
import traceback

from tests.models.revocation.seeds import open_seed_runner

FAILURES_SHOWN = 3
PROGRESS_EVERY = 50


def main() -> int:
    """Run the requested seeds and return the exit status, which is 1 if any seed fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.models.revocation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=2000, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable()
    failed = 0
    with open_seed_runner() as run_seed:
        started_s = time.process_time()
        for seed in range(options.first, options.first + options.seeds):
            try:
                run_seed(seed)
            except Exception as error:  # noqa: BLE001 (reported, and the other seeds still run)
                failed += 1
                shown = traceback.format_exc() if failed <= FAILURES_SHOWN else ""
                sys.stdout.write(f"seed {seed} FAILED: {error!r}\n{shown}")
            if (done := seed - options.first + 1) % PROGRESS_EVERY == 0:
                sys.stdout.write(f"{done} seeds so far, {failed} failed\n")
            sys.stdout.flush()
        spent_s = time.process_time() - started_s
    sys.stdout.write(f"{options.seeds} seeds, {failed} failed, {spent_s:.0f} s of processor time\n")
    return 1 if failed else 0


if __name__ == "__main__":
    raise SystemExit(main())
