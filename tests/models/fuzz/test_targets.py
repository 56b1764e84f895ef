"""Every fuzz target rejects hostile input with an expected error, within CPU and memory limits."""

import zlib
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.models.fuzz.mutation import Edit, apply_mutations, generate_hostile_token_variants
from tests.models.fuzz.target import (
    PEAK_BYTES_MAX,
    FuzzTarget,
    measure_peak_memory_bytes,
    run_fuzz_target,
)
from tests.models.fuzz.targets import TARGETS
from tests.models.fuzz.targets_broker import get_journal_verification_error

CORPUS = Path(__file__).parent / "corpus"
EXAMPLES = 150
TOKEN_SEEDS_MAX = 8
HYPOTHESIS_SETTINGS = settings(
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=list(HealthCheck),
)
EDITS = st.lists(
    st.tuples(st.integers(0, 63), st.integers(0, 2**20), st.integers(0, 2**16)),
    min_size=1,
    max_size=4,
)
BOMBS = {
    "nested-json": b'{"a":' * 250_000,
    "nested-lists": b"[" * 1_048_576,
    "nested-msgpack": b"\x91" * 1_048_576,
    "many-numbers": b"[" + b"1," * 500_000 + b"1]",
    "many-fields": b"\xde\xff\xff" + b"".join(b"\xa4%04d\x00" % n for n in range(9999)) * 6,
    "digits": b"9" * 1_048_576,
    "zeros": bytes(1_048_576),
    "unpacks-to-much": zlib.compress(bytes(64 * 1_048_576), 9),
    "promises-much": b"\xdd\xff\xff\xff\xff" + b"\xc6\xff\xff\xff\xff",
    "der-promises-much": b"\x30\x84\x7f\xff\xff\xff" + b"\x30\x80" * 10_000,
    "pem": b"-----BEGIN X509 CRL-----\n" * 40_000,
}
"""Small inputs that are expensive for a naive decoder."""


def list_regression_corpus_files() -> list[Path]:
    """Return the regression inputs, one file for each fixed bug."""
    return sorted(path for path in CORPUS.rglob("*") if path.is_file())


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(TARGETS))
def test_mutated_input_raises_only_expected_errors(name: str) -> None:
    """Input from a peer, a file or a user never causes a traceback."""
    target = TARGETS[name]
    seeds = target.seeds()

    @settings(HYPOTHESIS_SETTINGS, max_examples=EXAMPLES)
    @given(st.integers(0, len(seeds) - 1), EDITS)
    def check_mutation(chosen: int, edits: list[Edit]) -> None:
        run_fuzz_target(
            target, apply_mutations(seeds[chosen], target.form, edits, target.bytes_max)
        )

    check_mutation()


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(TARGETS))
def test_inserted_hostile_tokens_raise_only_expected_errors(name: str) -> None:
    """Covers deep nesting, invalid UTF-8 and numbers with thousands of digits."""
    target = TARGETS[name]
    for seed in target.seeds()[:TOKEN_SEEDS_MAX]:
        for data in generate_hostile_token_variants(seed):
            run_fuzz_target(target, data[: target.bytes_max])


@pytest.mark.parametrize("name", sorted(TARGETS))
def test_every_fuzz_target_accepts_at_least_one_of_its_seed_inputs(name: str) -> None:
    """A target that rejected everything at its first check would test nothing."""
    target = TARGETS[name]
    assert any(_is_input_accepted(target, seed) for seed in target.seeds())


def _is_input_accepted(target: FuzzTarget, seed: bytes) -> bool:
    try:
        target.run(seed)
    except target.expected_errors:
        return False
    return True


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(TARGETS))
def test_decoding_bombs_stay_within_memory_limit(name: str) -> None:
    """A 1 MiB input may use at most 16 MiB, whatever lengths it declares."""
    target = TARGETS[name]
    for label, bomb in BOMBS.items():
        peak = measure_peak_memory_bytes(target, bomb[: target.bytes_max])
        assert peak <= PEAK_BYTES_MAX, (label, peak)


@pytest.mark.parametrize(
    "path", list_regression_corpus_files(), ids=lambda path: f"{path.parent.name}/{path.name}"
)
def test_regression_corpus_input_passes(path: Path) -> None:
    run_fuzz_target(TARGETS[path.parent.name], path.read_bytes())


def test_journal_verifies_after_broker_fuzzing() -> None:
    """Rejected and nonsensical requests must not break the hash chain."""
    target = TARGETS["broker"]
    for seed in target.seeds():
        run_fuzz_target(target, seed)
    assert get_journal_verification_error() == ""
