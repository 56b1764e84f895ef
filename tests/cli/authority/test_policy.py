"""The commands `ca policy`, `enrollment rotate-totp` and `invite create --qr`."""

import json

import msgspec
import pytest

from broker.display.policy_text import format_policy_items, parse_policy_patch
from broker.errors import BadCredentialError, PolicyRefusedError
from broker.runtime.exit_codes import Exit
from broker.runtime.paths import Paths
from broker.wire.console_api import InviteCreated
from broker.wire.enrollment import EnrollmentView, TOTPRotationView
from broker.wire.policy import Policy, PolicyPatch, PolicyView, PolicyViolationEntry
from tests.support.cli.cli_runner import Certmesh, run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import MESH_ID, NOW, PIN

PATH = "/v1/ca/policy"
ROTATE, CONFIRM = "/v1/enrollment/totp/rotate", "/v1/enrollment/totp/confirm"
POLICY = Policy(names=("*.internal", "*.local"), networks=("10.0.0.0/8",))
URI = "otpauth://totp/certmesh:home?secret=ABCD&issuer=certmesh"
ENROLLMENT = EnrollmentView(open=True, approval=False)


def make_policy_view(
    changed: tuple[str, ...] = (), *hosts: str, total: int | None = None
) -> PolicyView:
    """Return a policy view in which these hosts are out of policy."""
    outside = tuple(PolicyViolationEntry(host, "cd", (f"{host}.home.arpa",)) for host in hosts)
    return PolicyView(
        policy=POLICY,
        permitted_names=("*.home.arpa", "*.internal", "*.local"),
        permitted_networks=("10.0.0.0/8",),
        term=1,
        changed=changed,
        outside=outside,
        outside_total=len(hosts) if total is None else total,
    )


def get_received_request_bodies(console: FakeConsole) -> list[dict[str, object]]:
    """Return the JSON request bodies that the console received."""
    return [json.loads(asked.body) for asked in console.asked if asked.body]


def test_policy_show_prints_values_that_policy_set_accepts(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("GET", PATH, make_policy_view())
    result = certmesh("ca", "policy", "show")
    assert result.status == Exit.OK
    assert "leaf_lifetime      30d" in result.out
    assert "names              *.internal,*.local" in result.out
    assert "CA permits         *.home.arpa, *.internal, *.local" in result.out
    written = [f"{key}={value}" for key, value in format_policy_items(POLICY)]
    assert parse_policy_patch(written) == PolicyPatch(**msgspec.structs.asdict(POLICY))


def test_policy_show_lists_out_of_policy_members_and_exits_3(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("GET", PATH, make_policy_view((), "nas", "pi", total=9))
    result = certmesh("ca", "policy", "show")
    assert result.status == Exit.ATTENTION
    assert "out of policy: nas gets no certificate for nas.home.arpa" in result.out
    assert "out of policy: and 7 more" in result.out
    body = certmesh("ca", "policy", "show", "--json").body
    assert body["schema"] == "certmesh.ca-policy-show/1"
    assert body["outside_total"] == 9
    assert body["policy"]["leaf_lifetime_s"] == 30 * 86_400


def test_policy_set_needs_no_confirmation_if_no_member_is_excluded(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("PUT", PATH, make_policy_view(("leaf_lifetime_s",)))
    result = certmesh("ca", "policy", "set", "leaf_lifetime=30d")
    assert (result.status, result.out) == (Exit.OK, "leaf_lifetime  30d\n")
    looked, done = get_received_request_bodies(console)
    assert (looked["dry_run"], done["dry_run"]) == (True, False)
    assert done["patch"] == looked["patch"]
    assert done["patch"]["leaf_lifetime_s"] == 30 * 86_400  # type: ignore[index]  # an object


def test_policy_set_requires_yes_if_members_are_excluded(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("PUT", PATH, make_policy_view(("names",), "nas"))
    for words in ((), ("--json",)):
        result = certmesh("ca", "policy", "set", "names=*.internal,*.local", *words)
        assert result.status == Exit.USAGE
        assert "--yes" in result.err or "--yes" in result.out
    assert [body["dry_run"] for body in get_received_request_bodies(console)] == [True, True]
    assert certmesh("ca", "policy", "set", "names=*.internal", "--yes").status == Exit.OK
    assert get_received_request_bodies(console)[-1]["dry_run"] is False


def test_policy_set_dry_run_needs_no_confirmation(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("PUT", PATH, make_policy_view(("names",), "nas"))
    result = certmesh("ca", "policy", "set", "names=*.internal", "--dry-run")
    assert result.status == Exit.ATTENTION
    assert "out of policy: nas would get no certificate for nas.home.arpa" in result.out
    assert [body["dry_run"] for body in get_received_request_bodies(console)] == [True]
    assert certmesh("ca", "policy", "set", "names=*.internal", "--dry-run", "--json").body[
        "dry_run"
    ]


def test_policy_set_with_unchanged_values_sends_only_dry_run(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("PUT", PATH, make_policy_view())
    result = certmesh("ca", "policy", "set", "wildcards=no")
    assert "nothing was changed" in result.out
    assert [body["dry_run"] for body in get_received_request_bodies(console)] == [True]


def test_rejected_policy_prints_hint_and_exits_7(console: FakeConsole, certmesh: Certmesh) -> None:
    error = PolicyRefusedError("beyond the certificate", hint="certmesh ca rollover start")
    console.set_error_reply("PUT", PATH, error, 400)
    result = certmesh("ca", "policy", "set", "names=*.example.com")
    assert result.status == Exit.REFUSED
    assert "certmesh ca rollover start" in result.err


@pytest.mark.parametrize(
    ("word", "why"),
    [
        ("leaf_lifetime", "expected KEY=VALUE"),
        ("colour=red", "unknown policy setting"),
        ("leaf_lifetime=30", "invalid duration"),
        ("leaf_lifetime=0s", "not between 1s and 366d"),
        ("leaf_lifetime=9999d", "not between 1s and 366d"),
        ("outage_budget=9999d", "maximum of 366d"),
        ("renew_at=1.0", "a fraction between 0 and 1"),
        ("renew_at=nan", "a fraction between 0 and 1"),
        ("renew_at=half", "a fraction between 0 and 1"),
        ("wildcards=maybe", "expected yes or no"),
        ("profile=mine", "unknown profile"),
    ],
)
def test_invalid_policy_argument_is_usage_error_and_sends_no_request(
    word: str, why: str, console: FakeConsole, certmesh: Certmesh
) -> None:
    result = certmesh("ca", "policy", "set", word)
    assert result.status == Exit.USAGE
    assert why in " ".join(result.err.split())
    assert console.asked == []


def test_parse_policy_patch_rejects_duplicate_key() -> None:
    with pytest.raises(ValueError, match="more than once"):
        parse_policy_patch(["leaf_lifetime=1d", "leaf-lifetime=2d"])
    assert parse_policy_patch(["profile=org", "networks=-"]) == PolicyPatch(
        profile="my-organization", networks=()
    )


def test_rotate_totp_works_in_two_steps_without_terminal(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", ROTATE, TOTPRotationView(URI, "ABCD EFGH", 600))
    console.answer("POST", CONFIRM, ENROLLMENT)
    shown = certmesh("enrollment", "rotate-totp", "--start", "--json").body
    assert (shown["totp_uri"], shown["ttl_s"]) == (URI, 600)
    result = certmesh("enrollment", "rotate-totp", "--code-file", "-", typed="123 456\n")
    assert "the new TOTP key is active" in result.out
    assert get_received_request_bodies(console)[-1] == {"code": "123456"}


@pytest.mark.parametrize("words", [(), ("--json",), ("--start", "--code-file", "-")])
def test_rotate_totp_is_not_started_if_it_cannot_be_confirmed(
    words: tuple[str, ...], console: FakeConsole, certmesh: Certmesh
) -> None:
    result = certmesh("enrollment", "rotate-totp", *words)
    assert result.status == Exit.USAGE
    assert console.asked == []


def test_rotate_totp_with_wrong_code_exits_7(console: FakeConsole, certmesh: Certmesh) -> None:
    console.set_error_reply(
        "POST", CONFIRM, BadCredentialError("the old secret is still active"), 401
    )
    result = certmesh("enrollment", "rotate-totp", "--code-file", "-", typed="123456\n")
    assert result.status == Exit.REFUSED
    assert "the old secret is still active" in result.err
    short = certmesh("enrollment", "rotate-totp", "--code-file", "-", typed="1\n")
    assert short.status == Exit.REFUSED
    assert len(console.asked) == 1


@pytest.mark.long
def test_rotate_totp_shows_qr_code_before_prompt_on_terminal(
    console: FakeConsole, member_home: Paths
) -> None:
    console.answer("POST", ROTATE, TOTPRotationView(URI, "ABCD EFGH", 600))
    console.answer("POST", CONFIRM, ENROLLMENT)
    words = ("--home", str(member_home.home), "enrollment", "rotate-totp")
    status, shown = run_cli_on_pseudo_terminal(words, b"123456\n")
    assert status == Exit.OK, shown
    text = shown.decode()
    assert "ABCD EFGH" in text
    assert "▀" in text or "█" in text
    assert text.index("Code from the new key") > text.index("ABCD EFGH")
    assert get_received_request_bodies(console)[-1] == {"code": "123456"}


def test_invite_qr_code_goes_to_stderr(console: FakeConsole, certmesh: Certmesh) -> None:
    """This keeps `$(certmesh invite create nas --qr)` usable."""
    made = InviteCreated(
        invite="cm1:abc",
        invite_id="ab12",
        host="nas",
        sans=(),
        expires_at=NOW,
        state="open",
        pin=PIN,
        mesh_id=MESH_ID,
    )
    console.answer("POST", "/v1/invites", made)
    result = certmesh("invite", "create", "nas", "--qr")
    assert result.out == "cm1:abc\n"
    assert "▀" in result.err or "█" in result.err
    assert "▀" not in certmesh("invite", "create", "nas").err
    assert certmesh("invite", "create", "nas", "--qr", "--json").err == ""
