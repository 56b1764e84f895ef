"""`enrollment open --reset` ends the approval that wrong codes have caused."""

from tests.support.ledger.old_schema_versions import assert_ledger_intact
from tests.support.mesh.wrong_codes import LIMIT, guess, join, list_problems


def test_command_in_the_status_clears_the_count_and_nothing_else_does(real_mesh, certmesh):
    guess(atlas := real_mesh["atlas"], LIMIT)
    assert certmesh("enrollment", "close").status == 0
    assert not list_problems(atlas)
    assert "requires approval" in certmesh("enrollment", "open").out
    (problem,) = list_problems(atlas)
    command = problem.action.command.split()[1:]
    assert [certmesh(*command, "--json").body["changed"] for _ in range(2)] == [True, False]
    assert not list_problems(atlas)
    guess(atlas, LIMIT - 1)
    assert join(atlas, "oak").issued is not None
    assert_ledger_intact(atlas.broker.ledger)
