"""What is wrong with a sites file. All its faults are reported together."""

import difflib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from broker.common.errors import FileRejectedError
from broker.common.text import replace_unprintable

SHOWN_MAX = 100


class Fault(NamedTuple):
    """One fault. `location` is `FILE:LINE`, and `text` includes the likely correction."""

    location: str
    text: str

    @property
    def line(self) -> int:
        return int(self.location.rpartition(":")[2])


def suggest(word: str, known: Collection[str]) -> str:
    """Return the known word that was probably meant, or ""."""
    plain = word[:100].lower().replace("_", "-").lstrip("-")
    return "".join(difflib.get_close_matches(plain, known, n=1, cutoff=0.7))


def build_error(path: Path, faults: Iterable[Fault]) -> FileRejectedError:
    found = sorted(dict.fromkeys(faults), key=lambda fault: fault.line)
    lines = [replace_unprintable(f"{fault.location}: {fault.text}") for fault in found[:SHOWN_MAX]]
    if len(found) > SHOWN_MAX:
        lines.append(f"and {len(found) - SHOWN_MAX} more")
    count = "an error" if len(found) == 1 else f"{len(found)} errors"
    return FileRejectedError(
        "\n  ".join([f"{path} has {count}, so nothing was changed:", *lines]),
        hint="correct the file, and repeat this command",
    )
