"""Fuzz targets for a node's files, supervisord events, mDNS records and webhook responses."""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any, cast

import click
import msgspec

from broker.cli.commands.cert.command import get_live_certificate_dir
from broker.cli.commands.leave import cleanup as leave_cleanup
from broker.cli.commands.leave import command as leave
from broker.cli.commands.trust import command as trust
from broker.cli.context import CLIContext
from broker.cli.node import hook_runs, settings_file
from broker.cli.node.certificates import read_last_deployment_result
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.node.home import parse_setting_options
from broker.common.errors import KeyRejectedError, MeshError
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.zmq_curve_keys import read_key_pair
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings
from broker.server.authority.keys.vault import SealedKeysFile, _load_sealed_keys
from broker.server.engine.node.ledger_factory import (
    VERIFIED_HEAD_FILE,
    _read_last_verified_journal_head,
)
from broker.server.engine.node.membership import read_membership
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.cluster.failover_probes import DiscoveredMDNSService
from broker.wire.codec import encode_untagged_struct
from broker.wire.console_api import HookRun
from broker.wire.node import Membership
from tests.models.fuzz.scratch import get_scratch_dir, write_scratch_file
from tests.models.fuzz.target import FuzzTarget
from tests.support.pki.factories import authority, make_encrypted_ca_keys
from tests.support.sample_messages import make_sample_message
from workers.approval.webhook_protocol import (
    SCHEME,
    SignedRequest,
    sign_response,
    verify_and_parse_response,
)
from workers.console.api_rules import parse_hook_runs
from workers.enroll.join_rules import EnrollRequest, SavedJoinState, parse_enroll_request
from workers.enroll.ticket import TicketFile
from workers.failover.probe_rules import add_discovered_service, parse_mdns_record
from workers.renewal.deployment.state_file import StateFile
from workers.shared.certificates.root import load_trusted_roots
from workers.shared.httpserver.tls import load_tls_material
from workers.shared.membership import load_membership
from workers.watchdog.supervisord_event_listener import EventParser, ProtocolError

SETTINGS = b"""
hook = [{name = "nginx", command = ["/bin/true"], timeout = "30s"}]
[node]
name = "atlas"
sans = ["atlas.home.arpa"]
[listen]
enroll = "127.0.0.1:7642"
[approval]
decider = "webhook"
webhook = "https://127.0.0.1:1/x"
webhook_secret_file = "s"
[notify]
smtp = "smtp://127.0.0.1:25"
smtp_from = "a@b.example"
smtp_to = ["c@d.example"]
[renewal]
jitter = 0.05
probe = ["tcp://127.0.0.1:443"]
"""
SETTINGS_FILES = (SETTINGS, b"node = 3\n", b"hook = 3\n", b"hook = [1]\n", b"[[node]]\n")
ENVIRONMENT = {"CERTMESH_NODE_NAME": "atlas", "CERTMESH_RENEWAL_JITTER": "0.1"}
EVENT = b"ver:3.0 serial:21 pool:watchdog eventname:TICK_5 len:15\nwhen:1201063880"
SECRET = b"s" * 32
WEBHOOK_REQUEST = SignedRequest(b"{}", "1780000000", "00" * 32)


@functools.cache
def get_scratch_node_paths() -> Paths:
    """Return the paths of a node in the scratch directory."""
    found = resolve_node_paths(get_scratch_dir() / "certmesh.toml", Settings())
    for directory in (found.run, found.data):
        directory.mkdir(mode=0o700, exist_ok=True)
    return found


def make_cli_context() -> CLIContext:
    """Return a CLI context for the node in the scratch directory."""
    write_scratch_file(b'[node]\nname = "atlas"\n', "certmesh.toml")
    return CLIContext(home_option=str(get_scratch_dir()))


def _fuzz_settings_file(data: bytes) -> None:
    path = write_scratch_file(data, "some.toml")
    for environment in ({}, ENVIRONMENT):
        _call_ignoring_mesh_error(load_settings, path, {**environment, "HOME": "/"})
    text = data.decode("utf-8", "replace")
    _call_ignoring_mesh_error(settings_file.parse_toml, text, "x")
    _call_ignoring_mesh_error(settings_file.add_toml_key, text, "node", "name", "birch")
    _call_ignoring_mesh_error(
        settings_file.add_hook_table_to_toml, text, {"name": "h", "command": ["/bin/true"]}
    )
    _call_ignoring_mesh_error(settings_file.remove_hook_table_from_toml, text, "nginx")


def _fuzz_environment_variables(data: bytes) -> None:
    text = data.decode("utf-8", "replace")
    for name in ("NODE_NAME", "RENEWAL_JITTER", "POOL_RENEWAL", "HEARTBEAT_INTERVAL"):
        _call_ignoring_mesh_error(
            load_settings, write_scratch_file(SETTINGS, "some.toml"), {f"CERTMESH_{name}": text}
        )


def _fuzz_setting_option(data: bytes) -> None:
    parse_setting_options((data.decode("utf-8", "replace"),))


def _fuzz_membership_file(data: bytes) -> None:
    node, context = get_scratch_node_paths(), make_cli_context()
    write_scratch_file(data, str(node.membership.relative_to(get_scratch_dir())))
    readers: tuple[Callable[[], object], ...] = (
        lambda: read_membership(node),
        lambda: load_tls_material(node),
        lambda: get_live_certificate_dir(context),
        lambda: load_own_membership(context),
        lambda: leave._read_membership(context),
        lambda: trust._load_trust_anchors(context, url="", pin=""),
        lambda: load_trusted_roots(cast("Membership", load_membership(node))),
    )
    for read in readers:
        _call_ignoring_mesh_error(read)


def _call_ignoring_mesh_error(call: Callable[..., object], *given: object) -> None:
    """Call a parser and ignore `MeshError`, so that the next parser also sees the input."""
    with contextlib.suppress(MeshError):
        call(*given)


def _make_sample_membership_json() -> bytes:
    made = msgspec.structs.replace(
        make_sample_message(Membership),
        host="atlas",
        root_pem=der_to_pem(authority().root),
        other_roots=(der_to_pem(authority().root),),
    )
    return msgspec.json.encode(made)


def _fuzz_deployment_record_file(data: bytes) -> None:
    path = write_scratch_file(data, "certs/delivery.json")
    read_last_deployment_result(path.parent)
    store: Any = SimpleNamespace(directory=path.parent, version=None, list_version_names=list)
    StateFile(store).read()


def _fuzz_leave_marker(data: bytes) -> None:
    write_scratch_file(
        data,
        str(get_scratch_node_paths().leave_marker.relative_to(get_scratch_dir())),
    )
    leave_cleanup.read_leave_marker(get_scratch_node_paths())


def _fuzz_hook_run_log(data: bytes) -> None:
    write_scratch_file(
        data, str(get_scratch_node_paths().hook_log_file.relative_to(get_scratch_dir()))
    )
    parse_hook_runs(data.splitlines(), "", 50)
    hook_runs.read_runs(get_scratch_node_paths())


def _fuzz_join_ticket_file(data: bytes) -> None:
    write_scratch_file(
        data, str((get_scratch_node_paths().data / "ticket.json").relative_to(get_scratch_dir()))
    )
    TicketFile(get_scratch_node_paths()).load()


def _fuzz_verified_head_file(data: bytes) -> None:
    write_scratch_file(
        data,
        str((get_scratch_node_paths().run / VERIFIED_HEAD_FILE).relative_to(get_scratch_dir())),
    )
    write_scratch_file(b"", str(get_scratch_node_paths().ledger.relative_to(get_scratch_dir())))
    _read_last_verified_journal_head(get_scratch_node_paths())


def _fuzz_curve_key_file(data: bytes) -> None:
    read_key_pair(write_scratch_file(data, "curve.key"))


def _fuzz_sealed_key_file(data: bytes) -> None:
    _load_sealed_keys(write_scratch_file(data, "keys.sealed"))


def _sample_sealed_key_file() -> bytes:
    body = encode_untagged_struct(make_encrypted_ca_keys())
    return encode_untagged_struct(SealedKeysFile(digest=hashlib.sha256(body).digest(), body=body))


def _fuzz_supervisord_events(data: bytes) -> None:
    feed = EventParser()
    for start in range(0, len(data), 97):
        feed.feed_bytes_and_parse_events(data[start : start + 97])


def _fuzz_webhook_response(data: bytes) -> None:
    signature = SCHEME + sign_response(SECRET, WEBHOOK_REQUEST.signature, data)
    verify_and_parse_response(200, data, signature, SECRET, WEBHOOK_REQUEST)


def parse_fuzzed_mdns_record(data: bytes) -> DiscoveredMDNSService | None:
    """Parse an mDNS record given as lines: label, addresses, port, then one TXT pair per line."""
    label, addresses, port, *pairs = (*data.split(b"\n"), b"", b"", b"")
    txt = {key: value or None for key, _, value in (pair.partition(b"=") for pair in pairs)}
    number = int.from_bytes(port[-3:])
    texts = addresses.decode("utf-8", "replace").split(",")
    return parse_mdns_record(label.decode("utf-8", "replace"), texts, number, txt)


def _fuzz_mdns_record(data: bytes) -> None:
    found = parse_fuzzed_mdns_record(data)
    if found is None:
        return
    shown = (found.instance, found.role, found.fingerprint, found.term, *found.addresses)
    assert all(text.isprintable() for text in shown), shown
    # The result must be valid in a broker message, or one bad record would block all of the
    # worker's reports.
    assert (
        msgspec.msgpack.decode(msgspec.msgpack.encode(found), type=DiscoveredMDNSService) == found
    )
    add_discovered_service({}, found.instance, found, "ab")


def _make_json_seed_factory(
    kind: type[msgspec.Struct], **fields: object
) -> Callable[[], tuple[bytes, ...]]:
    given: Mapping[str, object] = fields
    return lambda: (msgspec.json.encode(kind(**given) if given else make_sample_message(kind)),)


MDNS_SEED = (
    b"certmesh-ca-atlas\n10.0.0.7,fe80::1%2\n\x1d\xdb\nrole=primary\nterm=4\nfingerprint=0a1b"
)

NODE_TARGETS = (
    # tomllib is pure Python and needs a few hundred milliseconds for 64 KiB of tables.
    FuzzTarget(
        "settings",
        _fuzz_settings_file,
        lambda: SETTINGS_FILES,
        "text",
        bytes_max=65_536,
        cpu_ms_max=1000,
    ),
    FuzzTarget(
        "environment",
        _fuzz_environment_variables,
        lambda: (b"0.1", b"atlas", b"30s", b"[1]"),
        "text",
        bytes_max=16_384,
        cpu_ms_max=200,  # four loads, each of which tries the text as TOML
    ),
    FuzzTarget(
        "setting-option",
        _fuzz_setting_option,
        lambda: (b'node.sans=["a.b"]', b"node.name=x"),
        "text",
        expected_errors=(MeshError, click.UsageError),
        bytes_max=16_384,
    ),
    FuzzTarget(
        "membership",
        _fuzz_membership_file,
        lambda: (_make_sample_membership_json(),),
        "json",
        bytes_max=60_000,
    ),
    FuzzTarget(
        "delivery",
        _fuzz_deployment_record_file,
        lambda: (b'{"serial":"0a","state":"served","detail":"x"}',),
        "json",
    ),
    FuzzTarget(
        "leaving", _fuzz_leave_marker, lambda: (b'{"told":true,"place":"left-2026"}',), "json"
    ),
    FuzzTarget(
        "hook-runs", _fuzz_hook_run_log, _make_json_seed_factory(HookRun), "json", bytes_max=262_144
    ),
    FuzzTarget(
        "join-ticket", _fuzz_join_ticket_file, _make_json_seed_factory(SavedJoinState), "json"
    ),
    FuzzTarget("join-order", parse_enroll_request, _make_json_seed_factory(EnrollRequest), "json"),
    FuzzTarget(
        "verified-mark",
        _fuzz_verified_head_file,
        lambda: (b'{"boot":"b","inode":1,"term":1,"sequence":1,"hash":"00"}',),
        "json",
    ),
    FuzzTarget(
        "curve-key",
        _fuzz_curve_key_file,
        lambda: (b"0a" * 32 + b"\n",),
        expected_errors=(KeyRejectedError,),
        bytes_max=4096,
    ),
    FuzzTarget("vault", _fuzz_sealed_key_file, lambda: (_sample_sealed_key_file(),), "msgpack"),
    FuzzTarget(
        "supervisord",
        _fuzz_supervisord_events,
        lambda: (EVENT, EVENT * 2),
        expected_errors=(ProtocolError,),
    ),
    FuzzTarget(
        "webhook-answer",
        _fuzz_webhook_response,
        lambda: (b'{"decision":"deny","operator":"ann","reason":"no"}',),
        "json",
        bytes_max=65_536,
    ),
    FuzzTarget("mdns", _fuzz_mdns_record, lambda: (MDNS_SEED,), bytes_max=9000),
)
