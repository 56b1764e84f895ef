"""Check that `guards.toml` matches the source. `make guards` performs the actual removals."""

import re

import pytest
from msgspec.structs import replace

from tests.support.safety_rule_mutations import ROOT, SafetyRuleMutation, load_safety_rule_mutations


@pytest.mark.parametrize("guard", load_safety_rule_mutations(), ids=lambda one: one.rule)
def test_code_of_each_safety_rule_occurs_once_and_its_test_exists(
    guard: SafetyRuleMutation,
) -> None:
    assert guard.remove_rule_from_source((ROOT / guard.file).read_text(encoding="utf-8"))
    file, _, name = guard.test.partition("::")
    assert (ROOT / file).exists()
    if name:
        assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8")


def test_every_guarantee_has_a_safety_rule_listed_in_guards_toml() -> None:
    page = (ROOT / "docs/reference/guarantees.md").read_text(encoding="utf-8")
    guarantees = set(re.findall(r"^\| (P\d+) \|", page, re.MULTILINE))
    assert guarantees
    assert guarantees <= {one.mark for one in load_safety_rule_mutations()}


def test_removing_a_safety_rule_raises_if_its_code_is_missing_or_occurs_twice() -> None:
    guard = replace(load_safety_rule_mutations()[0], old="once")
    assert guard.remove_rule_from_source("once upon a time").startswith(guard.new)
    for source in ("never", "once, and once more"):
        with pytest.raises(ValueError, match="times"):
            guard.remove_rule_from_source(source)
