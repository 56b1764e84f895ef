"""Mesh profiles: their default values, and the `init` options that override them."""

import json
import tomllib
from pathlib import Path

import pytest

from broker.cli.commands.init.profiles import (
    apply_profile_overrides,
    build_initial_policy,
    describe_profile,
    get_profile,
)
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings
from broker.server.ledger.ledger import Ledger
from broker.wire.authority.policy import Policy
from broker.wire.authority.profiles import PROFILE_ALIASES, PROFILES
from tests.support.cli.cli_runner import Certmesh, run_cli_on_pseudo_terminal

REPOSITORY = Path(__file__).parents[5]
FAST = ("--setting", "ca.kdf_memory=8388608", "--setting", "ca.kdf_passes=1")
LOCAL = ("--listen", "127.0.0.1", "--node-name", "atlas", *FAST)


@pytest.fixture(autouse=True)
def _add_repository_to_pythonpath(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))


@pytest.mark.parametrize(
    ("question", "answers"),
    [
        ("enrollment_open", (False, False, False)),
        ("approval", (False, True, True)),
        ("operator_required", (False, True, True)),
        ("unattended", (True, True, False)),
    ],
)
def test_profile_defaults_match_documentation(question: str, answers: tuple[bool, ...]) -> None:
    assert tuple(PROFILES) == ("just-me", "my-team", "my-organization")
    assert tuple(getattr(row, question) for row in PROFILES.values()) == answers


def test_initial_policy_takes_values_from_profile_and_settings() -> None:
    for row in PROFILES.values():
        policy = build_initial_policy(row, Settings().policy)
        assert policy.profile == row.name
        assert (policy.approval, policy.operator_required, policy.unattended) == (
            row.approval,
            row.operator_required,
            row.unattended,
        )
        assert policy.leaf_lifetime_s == Policy().leaf_lifetime_s


def test_apply_profile_overrides_changes_only_given_values() -> None:
    team = get_profile("team")
    assert apply_profile_overrides(team, {}) == team
    assert apply_profile_overrides(team, {"approval": None, "name": True}) == team
    changed = apply_profile_overrides(
        team, {"enrollment_open": True, "approval": False, "unattended": False}
    )
    assert (
        describe_profile(changed)
        == "hosts can enroll with a TOTP code, no approval is required, the CA is unlocked manually"
    )
    assert changed.operator_required is True
    assert {get_profile(short).name for short in PROFILE_ALIASES} == set(PROFILES)


def read_enrollment_and_policy(home: Path) -> tuple[bool, Policy]:
    """Read the enrollment state (True if open) and the policy from the ledger in `home`."""
    ledger = Ledger.open(
        resolve_node_paths(home / "certmesh.toml", Settings()).ledger, node="atlas"
    )
    try:
        mesh = ledger.mesh()
        assert mesh is not None
        return mesh.enrollment_open, mesh.policy
    finally:
        ledger.close()


@pytest.mark.long
@pytest.mark.parametrize("profile", list(PROFILES))
def test_init_applies_profile_to_ledger_unlock_file_and_output(
    profile: str, home: Path, certmesh: Certmesh
) -> None:
    row = PROFILES[profile]
    result = certmesh("init", "demo", "--profile", profile, *LOCAL)
    assert result.status == Exit.OK, result.err
    assert f"{profile}: {describe_profile(row)}" in result.out
    is_open, policy = read_enrollment_and_policy(home)
    assert (is_open, policy.approval, policy.operator_required, policy.unattended) == (
        False,
        row.approval,
        row.operator_required,
        row.unattended,
    )
    assert bool(list(home.rglob("ca-unlock*"))) is row.unattended
    assert ("ca unlock" in result.out) is not row.unattended


@pytest.mark.long
def test_init_in_a_script_admits_only_invited_hosts(home: Path, certmesh: Certmesh) -> None:
    assert certmesh("init", "demo", "--json", *LOCAL).body["enrollment_open"] is False
    assert read_enrollment_and_policy(home)[0] is False
    refused = certmesh("init", "demo", "--profile", "my-team", "--open-enrollment", "--json")
    assert refused.body["hint"].endswith("enrollment open")


@pytest.mark.long
def test_repeated_init_leaves_open_enrollment_alone(home: Path, certmesh: Certmesh) -> None:
    """A provisioning script runs again on a mesh that was created with codes."""
    script = ("init", "demo", "--profile", "just-me", "--json", *LOCAL)
    assert certmesh(*script, "--open-enrollment").body["changed"] is True
    assert certmesh(*script).body["changed"] is False
    assert read_enrollment_and_policy(home)[0] is True
    for options in (("--profile", "just-me", "--closed"), ("--profile", "my-organization")):
        assert (
            certmesh("init", "demo", *options, "--json").body["hint"].endswith("enrollment close")
        )


@pytest.mark.long
def test_init_options_override_every_profile_value(home: Path, certmesh: Certmesh) -> None:
    result = certmesh(
        *("init", "demo", "--profile", "my-organization", "--open-enrollment", "--no-approval"),
        *("--no-operator-required", "--unattended", "--json", *LOCAL),
    )
    assert result.status == Exit.OK, result.err
    body = json.loads(result.out)
    answers = ("enrollment_open", "approval", "operator_required", "unattended")
    assert [body[answer] for answer in answers] == [True, False, False, True]
    assert body["profile"] == "my-organization"
    is_open, policy = read_enrollment_and_policy(home)
    assert (is_open, policy.approval, policy.unattended) == (True, False, True)


@pytest.mark.long
@pytest.mark.parametrize("args", [(), ("--approval",)])
def test_init_with_just_me_profile_still_configures_the_approval_queue(
    args: tuple[str, ...], home: Path, certmesh: Certmesh
) -> None:
    """`approval.decider` is set even if approval is off, because a later policy may turn it on.

    Without that setting, every join that needs approval is denied.
    """
    assert certmesh("init", "demo", "--profile", "just-me", *args, *LOCAL).status == Exit.OK
    settings = tomllib.loads((home / "certmesh.toml").read_text())
    assert settings["approval"] == {"decider": "queue"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "profile", "is_open", "shows_key"),
    [
        ((), "just-me", False, False),
        (("--open-enrollment",), "just-me", True, True),
        (("--qr",), "just-me", False, True),
        (("--yes",), "my-team", False, False),
        (("--profile", "my-team"), "my-team", False, False),
    ],
)
def test_init_on_a_terminal_admits_only_invited_hosts_unless_asked(
    home: Path, *, options: tuple[str, ...], profile: str, is_open: bool, shows_key: bool
) -> None:
    words = ("--home", str(home), "init", "home", *options, *LOCAL)
    status, shown = run_cli_on_pseudo_terminal(words, b"\n")
    assert status == Exit.OK, shown
    opened, policy = read_enrollment_and_policy(home)
    assert (policy.profile, opened, policy.approval) == (profile, is_open, True)
    assert (b"TOTP" in shown) == shows_key
    assert (b"profile " in shown) == (is_open or profile == "my-team")
    assert b"passphrase" in shown
    assert b"recovery" in shown


@pytest.mark.parametrize(
    ("setting", "days"),
    [
        ("", [365, 365, 0]),
        ('expired_grace = "0s"', [0, 0, 0]),
        ('expired_grace = "365d"', [365, 365, 365]),
    ],
)
def test_grace_follows_the_profile_unless_set(
    tmp_path: Path, setting: str, days: list[int]
) -> None:
    path = tmp_path / "certmesh.toml"
    path.write_text(f"[policy]\n{setting}\n")
    policies = [build_initial_policy(row, load_settings(path).policy) for row in PROFILES.values()]
    assert [policy.expired_grace_s // 86_400 for policy in policies] == days
