"""Steps 3 and 4: one host joins with an invite, another with a TOTP code and approval."""

import base64
import shutil
import sys
from urllib.parse import parse_qs, urlsplit

import click
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.cli.demo.checks import fail_step_unless, poll_until
from broker.cli.demo.context import DemoContext
from broker.cli.demo.node import ENROLL_PORT, CommandResult, DemoNode, find_json_value
from broker.cli.demo.tls import read_live_certificate_serial
from broker.cli.demo.workdir import create_node_home
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import short_serial
from broker.common.runtime.exit_codes import Exit
from broker.wire.hosts.invite import decode_invite, encode_invite

MEMBERSHIP_TIMEOUT_S = 15.0
APPROVAL_WAIT = "20s"
VERIFICATION_WORD_COUNT = 4


def join_with_invite(ctx: DemoContext) -> str:
    """Join node-b with an invite, and check that a wrong pin or a reused invite is rejected."""
    created = ctx.node_a.run_cli_checked("invite", "create", ctx.node_b.name, "--ttl", "10m")
    invite = str(find_json_value(created, "invite"))
    _check_wrong_pin_rejected(ctx, invite)
    joined = ctx.node_b.run_cli_checked("join", invite)
    wait_until_member(ctx.node_b)
    _check_private_key_not_leaked(ctx.node_a, ctx.node_b)
    _check_used_invite_rejected(ctx, invite)
    serial = read_live_certificate_serial(ctx.node_b)
    ctx.display.print_details(
        f"issued {short_serial(serial)}  valid until {find_json_value(joined, 'not_after')}"
    )
    return "wrong pin rejected, CA pinned, key stayed local, invite used up"


def _check_wrong_pin_rejected(ctx: DemoContext, invite: str) -> None:
    """Check that a wrong pin aborts the join at the handshake and leaves the invite unused."""
    decoded = decode_invite(invite)
    flipped = decoded.pin[:-1] + ("0" if decoded.pin[-1] != "0" else "1")
    wrong_invite = encode_invite(msgspec.structs.replace(decoded, pin=flipped))
    result = ctx.node_b.run("join", wrong_invite)
    fail_step_unless(
        result.status == Exit.REFUSED and result.code == "pin_mismatch",
        f"a wrong pin was not rejected: {result.error_summary}",
        log=ctx.node_a.get_log_path("gateway"),
    )
    invites = find_json_value(ctx.node_a.run_cli_checked("invite", "list"), "invites") or ()
    states = [entry.get("state") for entry in invites if entry.get("host") == ctx.node_b.name]
    fail_step_unless(
        states == ["open"], f"the invite's state is {states} after a pin mismatch, expected open"
    )
    rows = find_json_value(ctx.node_a.run_cli_checked("audit", "show"), "rows") or ()
    fail_step_unless(
        not any(row.get("event") == "join.refused" for row in rows),
        "the CA logged a join attempt, but the client should have aborted at the handshake",
    )


def _check_used_invite_rejected(ctx: DemoContext, invite: str) -> None:
    """Check that a used invite is rejected, even for the same host name."""
    result = _create_unenrolled_node(ctx, ctx.node_b.name).run("join", invite)
    fail_step_unless(
        result.status == Exit.REFUSED and result.code == "invite_used",
        f"a used invite was not rejected: {result.error_summary}",
        log=ctx.node_a.get_log_path("gateway"),
    )


def _create_unenrolled_node(ctx: DemoContext, name: str) -> DemoNode:
    """Create a fourth, unenrolled node named `name` for joins that must fail."""
    node = DemoNode(name, "127.0.0.3", ctx.home / "stranger", dict(ctx.node_c.settings))
    node.settings["node.name"] = name
    if path_checks.exists(node.home):
        shutil.rmtree(node.home)
    create_node_home(node)
    return node


def wait_until_member(node: DemoNode) -> None:
    """Wait until the running node reports the member role and has its certificate."""

    def is_member() -> bool:
        result = node.run("status")
        role = find_json_value(find_json_value(result.body, "node"), "role")
        return role == "member" and path_checks.exists(node.live_certificate_dir / "cert.pem")

    poll_until(
        f"{node.name} to become a member",
        is_member,
        MEMBERSHIP_TIMEOUT_S,
        log=node.get_log_path("broker"),
    )


def _check_private_key_not_leaked(primary: DemoNode, member: DemoNode) -> None:
    """Check that the member's private key appears in no file on the primary.

    As a positive control for the search, the public key must be found.
    """
    pem = (member.live_certificate_dir / "key.pem").read_bytes()
    key = serialization.load_pem_private_key(pem, password=None)
    fail_step_unless(isinstance(key, ec.EllipticCurvePrivateKey), "the member's key is not ECDSA")
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    secret = key.private_numbers().private_value.to_bytes(32, "big")
    public = key.public_key().public_bytes(
        serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint
    )
    file_contents = [
        path.read_bytes() for path in primary.home.rglob("*") if path_checks.is_file(path)
    ]
    fail_step_unless(
        not any(secret in content or pem.splitlines()[1] in content for content in file_contents),
        f"the private key of {member.name} was found on {primary.name}",
    )
    fail_step_unless(
        any(public in content for content in file_contents),
        "the member's public key was not found on the primary",
    )
    leaf = x509.load_pem_x509_certificate((member.live_certificate_dir / "cert.pem").read_bytes())
    fail_step_unless(leaf.public_key() == key.public_key(), "certificate and key do not match")


def join_with_totp_and_approval(ctx: DemoContext) -> str:
    """Join node-c with a TOTP code, compare the verification words and approve the request."""
    ctx.node_a.run_cli_checked("enrollment", "open")
    code = compute_totp_code(str(ctx.init_result.get("totp_uri", "")))
    first_attempt = _join_with_totp(ctx, ctx.node_c, code)
    fail_step_unless(
        first_attempt.status == Exit.WAITING,
        f"the join did not wait for approval: {first_attempt.error_summary}",
        log=ctx.node_a.get_log_path("gateway"),
    )
    approval = _get_pending_approval(ctx, ctx.node_c.name)
    words = [str(word) for word in find_json_value(approval, "words") or ()]
    fail_step_unless(
        len(words) == VERIFICATION_WORD_COUNT,
        f"expected {VERIFICATION_WORD_COUNT} verification words, got {len(words)}",
    )
    joiner_words = [str(word) for word in find_json_value(first_attempt.body, "words") or ()]
    fail_step_unless(
        joiner_words == words,
        f"the verification words differ: {joiner_words} on the joining host, {words} on the "
        "primary",
    )
    _approve_join(ctx, approval, words)
    joined = _join_with_totp(ctx, ctx.node_c, code, "--wait", APPROVAL_WAIT)
    fail_step_unless(
        joined.status == Exit.OK, f"the join failed after approval: {joined.error_summary}"
    )
    wait_until_member(ctx.node_c)
    _check_reused_code_rejected(ctx, code)
    ctx.node_a.run_cli_checked("enrollment", "close")
    return "TOTP and approval, verification words match, reused code rejected"


def _join_with_totp(ctx: DemoContext, node: DemoNode, code: str, *extra_args: str) -> CommandResult:
    """Run `certmesh join`, passing the TOTP code on stdin to keep it out of argv."""
    url = f"https://{ctx.node_a.address}:{ENROLL_PORT}"
    return node.run("join", "--url", url, "--pin", ctx.pin, "--totp", "-", *extra_args, stdin=code)


def _get_pending_approval(ctx: DemoContext, host: str) -> dict[str, object]:
    approvals = find_json_value(ctx.node_a.run_cli_checked("approval", "list"), "approvals") or ()
    pending = [
        approval
        for approval in approvals
        if approval["host"] == host and approval["state"] == "pending"
    ]
    fail_step_unless(
        len(pending) == 1, f"expected one pending request from {host}, found {len(pending)}"
    )
    approval: dict[str, object] = pending[0]
    return approval


def _approve_join(ctx: DemoContext, approval: dict[str, object], words: list[str]) -> None:
    """Approve the join request. With `--manual`, ask the user first."""
    ctx.display.print_details(
        "",
        f"PENDING  {approval['host']}  from {approval['source']}",
        f"         verification words:  {'  '.join(words)}",
        f"         policy: {approval['note']}",
    )
    if ctx.options.manual:
        agreed = click.confirm("         approve?", err=True)
        fail_step_unless(
            agreed, "you declined the request, so node-c did not join", hint="run the demo again"
        )
    approval_id = str(approval["approval_id"])
    ctx.node_a.run_cli_checked("approval", "approve", approval_id)
    decided = find_json_value(
        ctx.node_a.run_cli_checked("approval", "show", approval_id), "approval"
    )
    fail_step_unless(
        bool(find_json_value(decided, "operator")), "the approval has no operator name"
    )
    approver = "you" if ctx.options.manual else "demo (use --manual to decide yourself)"
    ctx.display.print_details(f"approved by {approver}", "")


def _check_reused_code_rejected(ctx: DemoContext, code: str) -> None:
    """Check that a TOTP code cannot be used twice."""
    result = _join_with_totp(ctx, _create_unenrolled_node(ctx, "node-d"), code)
    fail_step_unless(
        result.status == Exit.REFUSED and result.code == "bad_credential",
        f"a used TOTP code was not rejected: {result.error_summary}",
    )


def compute_totp_code(uri: str) -> str:
    """Return the current TOTP code for an `otpauth:` URI (RFC 6238)."""
    fail_step_unless(uri.startswith("otpauth://totp/"), "certmesh init did not report a TOTP URI")
    params = {key: values[0] for key, values in parse_qs(urlsplit(uri).query).items()}
    padded = params["secret"] + "=" * (-len(params["secret"]) % 8)
    algorithms: dict[str, hashes.SHA1 | hashes.SHA256 | hashes.SHA512] = {
        "SHA1": hashes.SHA1(),  # noqa: S303 (RFC 6238's default; HMAC needs no collision resistance)
        "SHA256": hashes.SHA256(),
        "SHA512": hashes.SHA512(),
    }
    totp = TOTP(
        base64.b32decode(padded),
        int(params.get("digits", "6")),
        algorithms[params.get("algorithm", "SHA1")],
        int(params.get("period", "30")),
        enforce_key_length=False,
    )
    return totp.generate(wall_clock_s()).decode()


def check_stdin_is_terminal() -> None:
    """Reject `--manual` if stdin is not a terminal."""
    if not sys.stdin.isatty():
        raise click.UsageError("--manual requires a terminal")
