"""Coverage-guided fuzzing: `python -m tests.models.fuzz --minutes M [--target NAME]...`.

Requires atheris, which `make fuzz MINUTES=n` installs from `contrib/locks/fuzz.lock`. Each target
runs in its own process for an equal share of the time. Findings are saved in `.fuzz/TARGET/`. When
you fix one, add a minimized copy to `tests/models/fuzz/corpus/<target>/`. The last output line is
`N targets, N findings`.
"""

import argparse
import importlib.util
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from tests.models.fuzz.scratch import SCRATCH_PARENT_VARIABLE

if TYPE_CHECKING:
    from tests.models.fuzz.target import FuzzTarget

ROOT = Path(__file__).parents[3]
CORPUS = Path(__file__).parent / "corpus"
FINDINGS_DIR = ROOT / ".fuzz"
UNAVAILABLE = 69
SLOWDOWN_FACTOR = 20
"""CPU limit multiplier for instrumented code. `make check` enforces the real limit."""
TIMEOUT_S = 10
MEMORY_MIB_MAX = 2048


def main() -> int:
    """Fuzz the selected targets. Return 1 if any of them fails."""
    options = _parse_arguments()
    if importlib.util.find_spec("atheris") is None:
        sys.stderr.write("atheris is not installed; run: make fuzz MINUTES=1\n")
        return UNAVAILABLE
    if options.inside:
        _fuzz_in_process(options.inside, options.seconds, options.seed)
        return 0
    from tests.models.fuzz.targets import TARGETS  # noqa: PLC0415 (slow import, so done after the check)

    names = options.target or sorted(TARGETS)
    broken = [
        name
        for name in names
        if not _fuzz_in_subprocess(name, options.minutes * 60 / len(names), options.seed)
    ]
    sys.stdout.write(
        f"{len(names)} targets, {len(broken)} findings{_format_target_names(broken)}\n"
    )
    return 1 if broken else 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.models.fuzz", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0, help="total time for all targets")
    parser.add_argument("--target", action="append", help="fuzz only this target (repeatable)")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the fuzzer")
    parser.add_argument("--inside", default="", help=argparse.SUPPRESS)
    parser.add_argument("--seconds", type=int, default=0, help=argparse.SUPPRESS)
    return parser.parse_args()


def _format_target_names(names: list[str]) -> str:
    return f": {', '.join(names)}" if names else ""


def _fuzz_in_subprocess(name: str, seconds: float, seed: int) -> bool:
    """Fuzz one target in a subprocess and return whether it passed."""
    (FINDINGS_DIR / name).mkdir(parents=True, exist_ok=True)
    arguments = ["--inside", name, "--seconds", str(max(1, round(seconds))), "--seed", str(seed)]
    with tempfile.TemporaryDirectory(prefix="cmz-", dir="/tmp") as directory:
        done = subprocess.run(
            [sys.executable, "-m", "tests.models.fuzz", *arguments],
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=ROOT,
            env={**os.environ, SCRATCH_PARENT_VARIABLE: directory},
            text=True,
            errors="replace",
        )
    stats = [line for line in done.stdout.splitlines() if line.startswith(("Done ", "stat::"))]
    sys.stdout.write(f"{name:<16} {'ok' if not done.returncode else 'BROKEN'} {' '.join(stats)}\n")
    sys.stdout.flush()
    if done.returncode:
        (FINDINGS_DIR / name / "output.txt").write_text(done.stdout)
        sys.stdout.write("\n".join(done.stdout.splitlines()[-25:]) + "\n")
    return not done.returncode


def _fuzz_in_process(name: str, seconds: int, seed: int) -> None:
    """Fuzz in this process until time runs out or an input fails. Never returns."""
    import atheris  # noqa: PLC0415 (optional dependency)

    with atheris.instrument_imports(include=["broker", "workers"]):
        from tests.models.fuzz.mutation import apply_mutations  # noqa: PLC0415 (must be imported under instrumentation)
        from tests.models.fuzz.target import run_fuzz_target  # noqa: PLC0415 (as above)
        from tests.models.fuzz.targets import TARGETS  # noqa: PLC0415 (as above)

    target: FuzzTarget = TARGETS[name]

    def mutate(data: bytes, bytes_max: int, number: int) -> bytes:
        """Alternate between structure-aware edits and libFuzzer's own mutations."""
        rng = random.Random(number)
        if number % 2:
            found: bytes = atheris.Mutate(data, bytes_max)
            return found
        edit = (rng.randrange(64), rng.randrange(1 << 20), rng.randrange(1 << 16))
        return apply_mutations(data, target.form, [edit], bytes_max)

    corpus_dirs = (FINDINGS_DIR / name / "corpus", _write_seed_corpus(target), CORPUS / name)
    corpus_dirs[0].mkdir(exist_ok=True)
    arguments = [
        sys.argv[0],
        f"-max_total_time={seconds}",
        f"-seed={seed}",
        f"-max_len={min(target.bytes_max, 65_536)}",
        f"-timeout={TIMEOUT_S}",
        f"-rss_limit_mb={MEMORY_MIB_MAX}",
        f"-artifact_prefix={FINDINGS_DIR / name}/",
        "-print_final_stats=1",
        *(str(path) for path in corpus_dirs if path.is_dir()),
    ]
    atheris.Setup(
        arguments,
        lambda data: run_fuzz_target(target, data[: target.bytes_max], slower=SLOWDOWN_FACTOR),
        custom_mutator=mutate,
    )
    atheris.Fuzz()


def _write_seed_corpus(target: FuzzTarget) -> Path:
    directory = FINDINGS_DIR / target.name / "seeds"
    directory.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (directory / f"{number:03}").write_bytes(seed)
    return directory


if __name__ == "__main__":
    status = main()
    sys.stdout.flush()
    # A fuzzing subprocess exits immediately, without normal interpreter shutdown.
    os._exit(status) if "--inside" in sys.argv else sys.exit(status)
