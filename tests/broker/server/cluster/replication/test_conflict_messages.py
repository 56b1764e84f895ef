"""Messages about split-brain merge conflicts: which machine was revoked, and what to run."""

import re
import shlex

import pytest
from click.testing import CliRunner

from broker.cli.root_command import root
from broker.common.display.policy_text import describe_policy_differences, parse_policy_patch
from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_messages import (
    describe_conflict,
    parse_legacy_conflict_side,
)
from broker.wire.authority.policy import Policy
from broker.wire.cluster.failover import MergeConflictSideView

AT = UnixSeconds(1_795_440_000)
KEPT = MergeConflictSideView("m1", AT, "a1", "scanner", ("10.77.0.17",))
LOST = MergeConflictSideView("m2", UnixSeconds(AT + 6), "a2", "scanner", ("10.77.0.18",))


def make_kept_and_lost_sides(
    kept: str, lost: str
) -> tuple[MergeConflictSideView, MergeConflictSideView]:
    """Return the winning and the losing write of a split-brain conflict over one value."""
    return MergeConflictSideView("m1", AT, value=kept), MergeConflictSideView("m2", AT, value=lost)


def describe(*conflict):
    summary, actions = describe_conflict(*conflict)
    return summary, tuple(map(str, actions))


def test_hostname_conflict_identifies_machines_by_address() -> None:
    summary, actions = describe("hostname", "scanner", KEPT, LOST)
    assert "10.77.0.17 was kept and 10.77.0.18 was revoked" in summary
    assert summary.endswith("because it joined 6 s later")
    assert actions[0] == "certmesh invite create scanner-2"
    leave, _, join = actions[1].partition(", then ")
    assert leave == "on 10.77.0.18: certmesh leave --force"
    assert join == "certmesh join --node-name scanner-2 with that invite"


def test_machine_that_joined_on_both_sides_is_told_to_rejoin_under_same_name() -> None:
    summary, actions = describe("hostname", "scanner", LOST, LOST)
    assert summary.startswith("scanner at 10.77.0.18 joined through two primaries")
    assert actions[0].endswith("certmesh invite create scanner --rejoin")


def test_hostname_conflict_with_a_restored_primary_explains_why_a_machine_was_revoked() -> None:
    summary, actions = describe("restored", "atlas", KEPT, LOST)
    assert summary == (
        "atlas was restored from a backup; 10.77.0.18, which had taken its name, was revoked"
    )
    assert actions[0] == "if that machine is still in use: certmesh invite create atlas-2"


def test_policy_conflict_shows_values_and_command_to_restore_them() -> None:
    ours = Policy(leaf_lifetime_s=20 * 86_400, names=("*.lan",))
    theirs = Policy(leaf_lifetime_s=40 * 86_400, names=("*.lan", "*.local"))
    summary, actions = describe(
        "policy", "policy", *make_kept_and_lost_sides(*describe_policy_differences(ours, theirs))
    )
    assert "leaf_lifetime 20d, not 40d" in summary
    words = shlex.split(actions[0].partition("policy set ")[2])
    assert parse_policy_patch(words).leaf_lifetime_s == theirs.leaf_lifetime_s
    assert parse_policy_patch(words).names == theirs.names


@pytest.mark.parametrize("count", [1, 10, 11, 12, 20, 60])
def test_policy_conflict_text_fits_in_1024_characters(count: int) -> None:
    """A longer text would make the whole review list undecodable."""
    ours = tuple(f"host-{number:02}.a-long-domain.example" for number in range(count))
    theirs = tuple(f"*.{name}" for name in ours)
    description = describe(
        "policy",
        "policy",
        *make_kept_and_lost_sides(
            *describe_policy_differences(Policy(names=ours), Policy(names=theirs))
        ),
    )
    assert max(map(len, (description[0], *description[1]))) <= 1024


def test_policy_conflict_omits_values_of_very_long_lists() -> None:
    names = tuple(f"host-{number}.a-long-domain.example" for number in range(60))
    assert describe_policy_differences(Policy(), Policy(names=names)) == ("", "")
    summary, actions = describe("policy", "policy", *make_kept_and_lost_sides("", ""))
    assert (summary.split(",")[0], len(actions)) == (
        "the policy set on m1 overrides the one set on m2",
        1,
    )


KINDS = {
    "hostname": (KEPT, LOST),
    "invite": (KEPT, LOST),
    "withdrawn": (KEPT, MergeConflictSideView("m2", AT)),
    "totp": (KEPT, LOST),
    "policy": make_kept_and_lost_sides("approval=yes", "approval=no"),
    "enrollment": make_kept_and_lost_sides("closed", "open"),
    "totp-secret": make_kept_and_lost_sides("secret aa", "secret bb"),
    "login": make_kept_and_lost_sides("rules aa", "disabled"),
    "role": make_kept_and_lost_sides("member", "standby"),
    "name": make_kept_and_lost_sides("mail", "files"),
    "rollover": make_kept_and_lost_sides("", ""),
}


@pytest.mark.parametrize("kind", KINDS)
def test_every_suggested_command_is_valid_cli_syntax(kind: str) -> None:
    summary, actions = describe(kind, "scanner", *KINDS[kind])
    assert summary
    commands = [part for text in actions for part in text.split("certmesh ")[1:]]
    assert commands
    for command in commands:
        typed = re.split(r", then|  *with that", command)[0]
        # An unknown command or option is rejected before --help is handled.
        done = CliRunner().invoke(root, [*shlex.split(typed), "--help"])
        assert done.exit_code == 0, (typed, done.output)


def test_conflict_text_written_by_an_earlier_release_can_be_parsed() -> None:
    member = parse_legacy_conflict_side("member dd70b2e70042 (scanner), by m2 in term 2, row 63")
    assert member is not None
    assert (member.by, member.member_id) == ("m2", "dd70b2e70042")
    value = parse_legacy_conflict_side("policy dd3049a0e672, by m1 in term 3, row 71")
    assert value is not None
    assert (value.by, value.member_id) == ("m1", "")
    assert parse_legacy_conflict_side("here: trusting") is None


def test_unknown_conflict_kind_has_empty_description() -> None:
    assert describe("new-kind", "x", KEPT, LOST) == ("", ())
