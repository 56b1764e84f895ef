"""Untrusted text cannot inject control characters or extra lines into any output.

Covers logs, CLI output, mail, HTTP headers and problem documents, each through the real code that
writes it.
"""

import json
import logging
import unicodedata
from collections.abc import Callable, Iterator
from email import message_from_bytes
from email.policy import SMTP
from pathlib import Path
from typing import Any, override

import msgspec
import pytest
from click.testing import CliRunner
from msgspec import inspect

from broker.cli.root_command import root
from broker.common.errors import ConflictError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logfile import LogFile
from broker.common.runtime.logs import log, setup_logs
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import LogSettings, NotifySettings, Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Message
from broker.wire.cluster.failover_probes import DiscoveredMDNSService
from broker.wire.monitoring.notifications import Notification
from broker.wire.node import Membership
from broker.wire.processes.work import RequestApproval
from tests.support.cli.cli_runner import CommandResult
from tests.support.cli.fake_console import FakeConsole, running_fake_console
from tests.support.polling import eventually
from tests.support.sample_messages import _make_sample_value, make_sample_message
from tests.support.workers.fake_mdns import ANNOUNCEMENT, FakeMDNSBackend, FakeMDNSBackendFactory
from workers.approval.prompt_rules import describe_join_request, format_approval_prompt
from workers.console.service import build_admin_api_routes
from workers.failover.mdns_thread import MDNSThread
from workers.notify.chat import build_webhook_body
from workers.notify.mail import build_notification_email
from workers.notify.message_formats import (
    build_ntfy_headers,
    encode_http_header_value,
    format_email_body_lines,
    format_push_notification_body,
)
from workers.shared.httpserver.problem import build_problem_document, to_http_error
from workers.shared.httpserver.routes import Route

FORGED = "FORGED-LINE"
HOSTILE = (
    f"nas\x1b[2J\x1b]0;owned\x07\r\nBcc: x@y.z\r\n\r\n{FORGED}\n{FORGED}"
    "\u202eevil\u2028\u2029\x85\x9b31m\x00\x7f\ufeff[red]"
)
HARMLESS_CONTROLS = frozenset("\n")
_CONTROL_CATEGORIES = frozenset({"Cc", "Cf", "Zl", "Zp"})
HOSTILE_WITHOUT_NUL = HOSTILE.replace("\x00", "")
"""The hostile text for console replies. It has no NUL because some fields are local file names."""
TEXT_LENGTH_MAX = 300


def find_control_characters(text: str) -> set[str]:
    """Return the control and formatting characters in `text`, other than newlines."""
    return {c for c in text if unicodedata.category(c) in _CONTROL_CATEGORIES} - HARMLESS_CONTROLS


def find_injected_lines(text: str) -> list[str]:
    """Return the lines of `text` that were injected by the hostile string."""
    return [line for line in text.splitlines() if line.lstrip().startswith((FORGED, "Bcc:"))]


@pytest.fixture
def log_reader_factory(home: Path) -> Iterator[Callable[[str], Callable[[], str]]]:
    """Yield a function that sets up logging in a given format and returns a log reader."""
    ours, base = logging.getLogger("certmesh"), logging.getLogger()
    before = base.handlers[:], base.level, ours.level, logging.raiseExceptions
    targets: list[LogFile] = []

    def open_log(output_format: str) -> Callable[[], str]:
        path = home / f"{output_format}.log"
        targets.append(LogFile(path))
        settings = Settings(log=LogSettings(level="debug", format=output_format))  # type: ignore[arg-type]  # one of them
        setup_logs(settings, "test", stream=targets[-1])
        return lambda: path.read_text(encoding="utf-8")

    yield open_log
    base.handlers[:], base.level, ours.level, logging.raiseExceptions = before
    for target in targets:
        target.close()


@pytest.mark.parametrize("output_format", ["json", "console"])
def test_log_fields_cannot_inject_lines(
    log_reader_factory: Callable[[str], Callable[[], str]], output_format: str
) -> None:
    """One event is one line, including library messages and tracebacks."""
    read = log_reader_factory(output_format)
    log(EventName.PEER_DISCOVERED, level="info", instance=HOSTILE, names=[HOSTILE], raw=b"\x1b[2J")
    log(EventName.PEER_DISCOVERED, level="info", reason=HOSTILE)
    logging.getLogger("zeroconf").warning("said %s", HOSTILE)
    try:
        int(HOSTILE)
    except ValueError:
        logging.getLogger("zeroconf").exception("broke on %s", HOSTILE)
    output = read()
    assert len(output.splitlines()) == 4
    assert find_control_characters(output) == set()
    assert find_injected_lines(output) == []


@pytest.mark.parametrize("output_format", ["json", "console"])
def test_hostile_mdns_names_are_escaped_in_log(
    log_reader_factory: Callable[[str], Callable[[], str]], output_format: str
) -> None:
    """Any host on the LAN can choose these names, and every node logs them."""
    read, backend_factory = log_reader_factory(output_format), FakeMDNSBackendFactory()
    backend_factory.changes = [("rubbish" + HOSTILE, True), (HOSTILE, True), (HOSTILE, False)]

    class EchoingBackend(FakeMDNSBackend):
        """An mDNS backend that copies the record name into every text field."""

        @override
        def resolve(self, name: str) -> DiscoveredMDNSService | None:
            """Resolve the record to a service whose fields repeat `name`."""
            super().resolve(name)
            return DiscoveredMDNSService(name, ("127.0.0.9",), 7642, "primary", name, name)

    with MDNSThread(lambda _ring: EchoingBackend(backend_factory), lease_ms=5000) as mdns_thread:
        mdns_thread.set_announcement(ANNOUNCEMENT, "ab")
        eventually(lambda: not backend_factory.changes and "discovered" in read())
    output = read()
    assert "rubbish" in output
    assert find_control_characters(output) == set()
    assert find_injected_lines(output) == []


def make_value_with_hostile_text(kind: inspect.Type, name: str) -> Any:
    """Build a value of type `kind` with the hostile string in every free-text field."""
    if isinstance(kind, inspect.StrType) and not kind.pattern:
        return HOSTILE_WITHOUT_NUL[: kind.max_length or TEXT_LENGTH_MAX]
    if isinstance(kind, inspect.StructType):
        fields = {
            field.name: make_value_with_hostile_text(field.type, field.name)
            for field in kind.fields
        }
        return kind.cls(**fields)
    if isinstance(kind, inspect.VarTupleType):
        return (make_value_with_hostile_text(kind.item_type, name),)
    if isinstance(kind, inspect.DictType):
        return {HOSTILE_WITHOUT_NUL: make_value_with_hostile_text(kind.value_type, name)}
    if isinstance(kind, inspect.UnionType):
        parts = [part for part in kind.types if not isinstance(part, inspect.NoneType)]
        return make_value_with_hostile_text(parts[0], name)
    return _make_sample_value(kind, name)


def make_reply_with_hostile_text(route: Route) -> bytes:
    """Return a JSON reply for `route` with the hostile string in every free-text field."""
    kind: type[Message | Any] = route.reply
    return msgspec.json.encode(make_value_with_hostile_text(inspect.type_info(kind), ""))


@pytest.fixture
def hostile_fake_console(paths: Paths) -> Iterator[FakeConsole]:
    """A fake console whose replies all contain the hostile string."""
    made = msgspec.structs.replace(make_sample_message(Membership), host="atlas")
    paths.membership.write_bytes(msgspec.json.encode(made))
    with running_fake_console(paths.api_socket) as fake:
        for route in build_admin_api_routes(Settings(), paths):
            parts = route.path.split("/")
            path = "/".join("nas" if part.startswith("{") else part for part in parts)
            for query in ("", "?*"):
                fake.set_raw_reply(route.method, path + query, make_reply_with_hostile_text(route))
        yield fake


COMMANDS = (
    "status",
    "ps",
    "peers",
    "ca show",
    "ca policy show",
    "ca slot list",
    "ca rollover status",
    "invite list",
    "enrollment show",
    "approval list",
    "approval show nas",
    "host list",
    "host show nas",
    "standby list",
    "review list",
    "cert show",
    "hook list",
    "hook log",
    "notify list",
    "audit show",
    "audit verify",
    "backup list",
    "token list",
    "worker list",
    "config show",
)


@pytest.mark.long
@pytest.mark.parametrize("arguments", COMMANDS)
@pytest.mark.parametrize("output_format", ["", "--json"])
def test_cli_output_contains_no_terminal_control_characters(
    hostile_fake_console: FakeConsole, home: Path, arguments: str, output_format: str
) -> None:
    """For example, a member's name must not be able to clear the screen."""
    output = run_cli(home, *arguments.split(), *filter(None, [output_format]))
    assert output.out + output.err, arguments
    assert "Traceback" not in output.err
    assert "internal" not in output.err, output.err
    assert find_control_characters(output.out + output.err) == set()
    assert find_injected_lines(output.out + output.err) == []
    if output_format and output.out:
        assert isinstance(json.loads(output.out.splitlines()[0]), dict)
    assert hostile_fake_console.asked or arguments in {"config show", "hook list"}


@pytest.mark.parametrize("output_format", ["", "--json"])
def test_error_text_from_peer_is_escaped_in_cli_output(
    hostile_fake_console: FakeConsole, home: Path, output_format: str
) -> None:
    hostile_fake_console.answers.clear()
    hostile_fake_console.set_error_reply("GET", "/v1/ca", ConflictError(HOSTILE, hint=HOSTILE))
    output = run_cli(home, "ca", "show", *filter(None, [output_format]))
    assert output.status
    assert find_control_characters(output.out + output.err) == set()
    # An error detail may span lines, such as a log excerpt, but each line is indented.
    assert all(line.startswith(" ") for line in find_injected_lines(output.out + output.err))


def test_hostile_command_line_arguments_are_escaped_in_errors(home: Path) -> None:
    for arguments in (("hook", "test", HOSTILE), ("init", "--setting", HOSTILE), (HOSTILE,)):
        output = run_cli(home, *arguments)
        assert output.status
        assert find_control_characters(output.out + output.err) == set(), arguments


def run_cli(home: Path, *arguments: str) -> CommandResult:
    """Run the CLI against `home`."""
    done = CliRunner().invoke(root, ["--home", str(home), "--no-input", *arguments])
    return CommandResult(done.exit_code, done.stdout, done.stderr)


NOTIFICATION = Notification(
    notice_id="0a",
    event="hook.failed",
    severity="error",
    at=UnixSeconds(1_780_000_000),
    mesh=HOSTILE,
    node=HOSTILE,
    subject=HOSTILE,
    summary=HOSTILE,
    detail=HOSTILE,
    hint=HOSTILE,
    key=HOSTILE,
)
MAIL = NotifySettings(smtp="smtp://127.0.0.1:25", smtp_from="a@b.example", smtp_to=("c@d.example",))


def test_notification_cannot_inject_mail_headers() -> None:
    sent = build_notification_email(NOTIFICATION, MAIL.targets["smtp"]).as_bytes(policy=SMTP)
    read = message_from_bytes(sent)
    assert read["Bcc"] is None
    assert read["To"] == "c@d.example"
    assert [name for name, _ in read.items()].count("Subject") == 1
    assert find_injected_lines(read.get_payload(decode=True).decode()) == []  # type: ignore[union-attr]  # one part
    assert find_control_characters("\n".join(format_email_body_lines(NOTIFICATION))) == set()


def test_notification_cannot_inject_ntfy_headers() -> None:
    for name, value in build_ntfy_headers(NOTIFICATION).items():
        assert value.isascii(), name
        assert value.isprintable(), name
    assert find_injected_lines(format_push_notification_body(NOTIFICATION)) == []
    assert find_control_characters(format_push_notification_body(NOTIFICATION)) == set()
    assert encode_http_header_value(HOSTILE).isprintable()
    assert not set(msgspec.json.encode(build_webhook_body(NOTIFICATION))) & set(range(0x20))


def test_problem_document_has_no_raw_control_characters() -> None:
    problem = build_problem_document(to_http_error(ConflictError(HOSTILE, hint=HOSTILE)), "0a")
    raw = msgspec.json.encode(problem).decode()
    assert not {ord(c) for c in raw} & set(range(0x20))


def test_approval_prompt_escapes_hostile_text() -> None:
    item = make_value_with_hostile_text(inspect.type_info(RequestApproval), "")
    shown = describe_join_request(item) + format_approval_prompt(item.host, 60)
    assert find_control_characters(shown) == set()
    assert find_injected_lines(shown) == []
