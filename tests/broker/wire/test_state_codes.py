"""The code in front of a node's `powers` and of a standby's `reason` is all that is compared."""

import pytest

from broker.common.display import standby_text
from broker.wire.cluster.failover import get_state_code


@pytest.mark.parametrize(
    ("description", "code"),
    [("locked", "locked"), ("lagging: row 7 of 9: disk full", "lagging"), ("", "")],
)
def test_code_precedes_the_first_colon(description: str, code: str) -> None:
    assert get_state_code(description) == code


@pytest.mark.parametrize(
    ("powers", "is_suggested"),
    [("caretaker: reworded", True), ("caretakers are away", False), ("isolated: caretaker", False)],
)
def test_only_the_caretaker_code_suggests_promotion(powers: str, *, is_suggested: bool) -> None:
    text = standby_text.explain_why_primary_refuses_requests(powers, "COMMAND")
    assert ("COMMAND" in str(text)) is is_suggested
