"""The commands `ca policy`, `enrollment rotate-totp` and `invite create --qr`."""

import base64
import json

import msgspec
import pytest

from broker.common.display.policy_text import format_policy_items, parse_policy_patch
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.authority.policy import Policy, PolicyPatch, PolicyView, PolicyViolationEntry
from broker.wire.hosts.enrollment import EnrollmentView, JoinAnswer, TOTPRotationView
from broker.wire.ids import Service
from tests.support.cli.cli_runner import Certmesh, get_suggested_command, run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import FakeConsole
from tests.support.mesh import guest_helpers
from tests.support.mesh.in_process_broker import (
    PASSPHRASE,
    InProcessBroker,
    make_csr,
    make_join_request,
)
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.totp import current_totp_code, generate_totp_code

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


def get_policy(certmesh: Certmesh) -> dict[str, object]:
    return dict(certmesh("ca", "policy", "show", "--json").body["policy"])


@pytest.mark.usefixtures("real_broker")
def test_policy_set_needs_no_confirmation_if_no_member_is_excluded(certmesh: Certmesh) -> None:
    result = certmesh("ca", "policy", "set", "leaf_lifetime=20d")
    assert (result.status, result.out) == (Exit.OK, "leaf_lifetime  20d\n")
    assert get_policy(certmesh)["leaf_lifetime_s"] == 20 * 86_400


EXCLUDE_NAS = "names=*.internal,*.local"


@pytest.fixture
def policy_before(real_mesh: InProcessMesh, certmesh: Certmesh) -> dict[str, object]:
    """The policy of a mesh in which only `nas` has a name that `EXCLUDE_NAS` forbids."""
    guest_helpers.change_member(real_mesh["atlas"].broker, "nas", add="nas.home.arpa")
    return get_policy(certmesh)


def test_policy_set_requires_yes_if_members_are_excluded(
    certmesh: Certmesh, policy_before: dict[str, object]
) -> None:
    for words in ((), ("--json",)):
        result = certmesh("ca", "policy", "set", EXCLUDE_NAS, *words)
        assert result.status == Exit.USAGE
        assert "--yes" in result.err + result.out
    assert get_policy(certmesh) == policy_before
    assert certmesh("ca", "policy", "set", EXCLUDE_NAS, "--yes").status == Exit.OK
    assert get_policy(certmesh)["names"] == ["*.internal", "*.local"]


def test_policy_set_dry_run_needs_no_confirmation(
    certmesh: Certmesh, policy_before: dict[str, object]
) -> None:
    result = certmesh("ca", "policy", "set", EXCLUDE_NAS, "--dry-run")
    assert result.status == Exit.ATTENTION
    assert "out of policy: nas would get no certificate for nas.home.arpa" in result.out
    assert certmesh("ca", "policy", "set", EXCLUDE_NAS, "--dry-run", "--json").body["dry_run"]
    assert get_policy(certmesh) == policy_before


def test_policy_set_with_unchanged_values_sends_only_dry_run(
    real_broker: InProcessBroker, certmesh: Certmesh
) -> None:
    head = real_broker.ledger.head
    assert "nothing was changed" in certmesh("ca", "policy", "set", "wildcards=no").out
    assert real_broker.ledger.head == head


@pytest.mark.usefixtures("real_broker")
def test_rejected_policy_prints_hint_and_exits_7(certmesh: Certmesh) -> None:
    words = ("ca", "policy", "set", "names=*.internal,*.local,*.lan", "--json")
    result = certmesh(*words)
    assert result.status == Exit.REFUSED
    advice = (*get_suggested_command(result), "--passphrase-file", "-")
    assert certmesh(*advice, typed=PASSPHRASE).status == Exit.OK
    assert certmesh(*words).status == Exit.OK


@pytest.mark.parametrize(
    ("word", "why"),
    [
        ("leaf_lifetime", "expected KEY=VALUE"),
        ("colour=red", "unknown policy setting"),
        ("leaf_lifetime=30", '"30"'),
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


def can_join(broker: InProcessBroker, code: str) -> bool:
    request = make_join_request("pi", make_csr("pi"), totp_code=code)
    return broker.ask(Service.GATEWAY, request, JoinAnswer).issued is not None


def test_rotate_totp_works_in_two_steps_without_terminal(
    real_broker: InProcessBroker, certmesh: Certmesh
) -> None:
    shown = certmesh("enrollment", "rotate-totp", "--start", "--json").body
    assert shown["totp_uri"].startswith("otpauth://totp/")
    secret = base64.b32decode(shown["totp_key"].replace(" ", ""))
    code = generate_totp_code(secret)
    result = certmesh(
        "enrollment", "rotate-totp", "--code-file", "-", typed=f"{code[:3]} {code[3:]}\n"
    )
    assert "the new TOTP key is active" in result.out
    assert can_join(real_broker, generate_totp_code(secret, 30))


@pytest.mark.parametrize("words", [(), ("--json",), ("--start", "--code-file", "-")])
def test_rotate_totp_is_not_started_if_it_cannot_be_confirmed(
    words: tuple[str, ...], console: FakeConsole, certmesh: Certmesh
) -> None:
    result = certmesh("enrollment", "rotate-totp", *words)
    assert result.status == Exit.USAGE
    assert console.asked == []


def test_rotate_totp_with_wrong_code_exits_7(
    real_broker: InProcessBroker, certmesh: Certmesh
) -> None:
    old_code = current_totp_code(real_broker)
    certmesh("enrollment", "rotate-totp", "--start")
    for code in ("abcdef\n", "1\n"):
        result = certmesh("enrollment", "rotate-totp", "--code-file", "-", typed=code)
        assert result.status == Exit.REFUSED
    assert can_join(real_broker, old_code)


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


@pytest.mark.usefixtures("real_broker")
def test_invite_qr_code_goes_to_stderr(certmesh: Certmesh) -> None:
    """This keeps `$(certmesh invite create nas --qr)` usable."""
    result = certmesh("invite", "create", "nas", "--qr")
    [invite] = result.out.splitlines()
    assert invite.startswith("cm1:")
    assert "▀" in result.err or "█" in result.err
    assert "▀" not in certmesh("invite", "create", "pi").err
    assert certmesh("invite", "create", "web", "--qr", "--json").err == ""
