"""Load the mutation tests in `guards.toml`: each removes one safety check from the source."""

from pathlib import Path

import msgspec

ROOT = Path(__file__).resolve().parents[2]
TABLE = ROOT / "tests/models/guards/guards.toml"


class SafetyRuleMutation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A safety rule in the source and the test that must fail when it is removed.

    Attributes:
        mark: The guarantee, fault or feature that needs the rule: "P7", "row 18" or "links".
        rule: A description of the rule.
        file: The source file, relative to the project root.
        old: The code that implements the rule. It must occur exactly once in the file.
        new: The replacement code without the rule.
        test: The pytest node ID of the test that must fail.
    """

    mark: str
    rule: str
    file: str
    old: str
    new: str
    test: str

    def remove_rule_from_source(self, source: str) -> str:
        """Return `source` with the rule removed.

        Raises:
            ValueError: The rule's code does not occur exactly once.
        """
        if source.count(self.old) != 1:
            raise ValueError(
                f"found {source.count(self.old)} times in {self.file}, expected once: {self.old}"
            )
        return source.replace(self.old, self.new)


class _SafetyRulesFile(msgspec.Struct, frozen=True):
    guard: tuple[SafetyRuleMutation, ...]


def load_safety_rule_mutations() -> tuple[SafetyRuleMutation, ...]:
    """Return all mutations in `guards.toml`, in file order."""
    return msgspec.toml.decode(TABLE.read_bytes(), type=_SafetyRulesFile).guard
