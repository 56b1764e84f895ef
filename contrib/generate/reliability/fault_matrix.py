"""Load the fault matrix from `matrix.toml`."""

import tomllib
from pathlib import Path

import msgspec

MATRIX = Path(__file__).with_name("matrix.toml")


class FaultMatrixRow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One fault, with its guarantee and its bound."""

    number: int
    area: str
    fault: str
    guarantee: str
    bound: str = ""

    @property
    def docstring_coverage_label(self) -> str:
        """The label by which a test docstring claims to cover this fault."""
        return f"row {self.number}"


def rows() -> tuple[FaultMatrixRow, ...]:
    """Return the rows of the fault matrix in numerical order."""
    raw = tomllib.loads(MATRIX.read_text(encoding="utf-8"))
    return msgspec.convert(raw["row"], type=tuple[FaultMatrixRow, ...])
