"""Generate the JSON Schema of all `--json` output from the message types.

`python -m contrib.generate.answers` writes docs/schemas/answers.json. The CLI tests validate their
output against it. The schema mirrors `broker.cli.terminal.json_output`: times are RFC 3339 and
durations are seconds. Within a schema version, fields may only be added.
"""

import json
import types
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec import UNSET, Meta, UnsetType

from broker.cli.commands import dashboard
from broker.cli.commands.backup.schedule import ScheduleResult
from broker.cli.commands.cert.services.declared.result import FileApplied
from broker.cli.commands.cert.services.guard.result import SiteGuarded
from broker.cli.commands.cert.services.sites.rewrite import SitesRewritten
from broker.cli.commands.config.share import SharingResult
from broker.cli.commands.login.command import LoginEnabled, LoginSetup
from broker.cli.commands.trust.check import TrustCheckResult
from broker.cli.node.service_dns import DNSNote
from broker.cli.revocation import site_states
from broker.common.certfiles.describe import Description
from broker.common.display.name_resolution import NameResolution
from broker.common.sentences import Wording
from broker.common.units import UnixSeconds
from broker.wire import command_spans, console_api, node
from broker.wire.authority import ca, cross_sign_and_migrate, policy, rollover
from broker.wire.authority import key_slots as slot
from broker.wire.certificates import acme, guests, inventory, phone_link
from broker.wire.certificates.deployments import SiteVisit
from broker.wire.cluster import audit, backup, backup_copies
from broker.wire.cluster import failover as standby
from broker.wire.cluster import failover_probes as failover
from broker.wire.cluster.reclaim import ReclaimView
from broker.wire.hosts import approval, enrollment, roster
from broker.wire.monitoring import notifications as notice
from broker.wire.monitoring import reporters
from broker.wire.monitoring.problems import Problem
from broker.wire.people import login, lost_lists, sites, ssh
from broker.wire.people import tokens as token
from broker.wire.people.access import OwnerChange, OwnersView
from broker.wire.people.sites import Site as ListedSite
from broker.wire.processes import remote_workers
from broker.wire.revocation.enforcement import Access, CheckReach, EnforcementReport

FILE = Path(__file__).parents[2] / "docs" / "schemas" / "answers.json"
TIME = Annotated[str, Meta(description="RFC 3339, UTC", extra_json_schema={"format": "date-time"})]
OMITTED_FIELDS = {(backup.RestoreResult, "settings"), (acme.GuestEABCredentials, "door")}
RENAMED: dict[type[msgspec.Struct], str] = {sites.Site: "SiteWithList"}
"""Structs whose own name another definition has."""
JSON_TYPES = {UnixSeconds: TIME, bytes: str, object: Any}
Fields = dict[str, Any]
Shape = tuple[type[msgspec.Struct] | None, Fields]
"""The struct that the output is based on, if any, and the fields that the command adds."""


def make_optional_field_type(kind: Any) -> Any:
    """Return the type of an optional field."""
    return kind | UnsetType


FINDING = msgspec.defstruct(
    "Finding",
    [
        ("check", str),
        ("state", Literal["ok", "warn", "fail", "skip", "note"]),
        ("detail", str),
        ("hint", str),
    ],
)
STORE = msgspec.defstruct(
    "Store", [(name, str) for name in ("pin", "store", "place", "state", "detail", "hint")]
)
SETTING = msgspec.defstruct("Setting", [("value", Any), ("origin", str)])
DRY = {"dry_run": bool}
CHANGED = {"changed": bool}
SETTINGS_CHANGE = {"file": str, "settings": dict[str, Any], "changed": bool, "applied": bool} | DRY
SITE_STATES = {"site_states": dict[str, site_states.State]}
ENDED_ACCESS: Shape = (
    None,
    {"person": str, "access": list[Access], "sites": list[str]} | SITE_STATES | CHANGED,
)
AUTHORITY: Shape = (ca.CAInfoView, {})
STEPS = {"verdict": Literal["pass", "warn", "fail"], "steps": list[console_api.DrillCheckResult]}
TRUST = {"mesh": str, "pin": str, "stores": list[STORE]}  # type: ignore[valid-type]  # created by defstruct
TARGET = msgspec.defstruct("Target", [("target", str), ("taken", bool), ("detail", str)])
RESTARTED = msgspec.defstruct("Restarted", [("program", str), ("sections", list[str])])
VERSION = msgspec.defstruct(
    "Version",
    [("version", str), ("serial", str), ("not_after", TIME), ("live", bool), ("held", bool)],
)
DELIVERY = msgspec.defstruct("Delivery", [("serial", str), ("state", str), ("detail", str)])
SITE = msgspec.defstruct(
    "Site",
    [("name", str), ("port", int), ("required", bool), ("result", str), ("tested_at", TIME | None)],
)
SITES = {"sites": make_optional_field_type(list[SITE])}  # type: ignore[valid-type]  # created by defstruct
WAITED = {"detail": make_optional_field_type(str), "took_s": make_optional_field_type(float)}
JOINED = (
    "host",
    "mesh",
    "serial",
    "not_after",
    "words",
    "approval_reason",
    "member_id",
    "ticket",
    "ticket_id",
    "pin",
    "detail",
    "retry_after_s",
)
RESTORED = (backup.RestoreResult, {"next": list[str]})
SERVICE = {"unit": str, "home": str, "steps": list[str]} | DRY
PROXY_SITE = msgspec.defstruct(
    "ProxySite",
    [
        ("urls", list[str]),
        ("proxy", str),
        ("backend", str),
        ("file", str),
        ("is_backend_unverified", bool),
        ("is_usable", bool | None),
        *((name, str) for name in ("problem", "step", "note")),
        ("has_list", bool),
        ("admitted", list[str] | None),
        ("surplus", list[str] | None),
        ("missing", list[str] | None),
    ],
)
SERVICE_CERTIFICATE = msgspec.defstruct(
    "ServiceCertificate",
    [
        *((name, str) for name in ("service", "ends_in", "files", "trouble", "served", "state")),
        ("names", list[str]),
        ("not_after", TIME | None),
        *((name, str) for name in ("refusal", "source", "issuer")),
        ("is_backend_unverified", bool),
    ],
)
MESH_SERVICE = msgspec.defstruct(
    "MeshService",
    [
        *((name, str) for name in ("service", "host", "ends_in", "files", "trouble", "state")),
        *((name, str) for name in ("source", "issuer")),
        ("is_backend_unverified", bool),
        ("names", list[str]),
        ("not_after", TIME | None),
    ],
)
OWNER = {"person": make_optional_field_type(str | None)}
GUEST: Shape = (guests.GuestView, OWNER)
GUEST_CERTIFICATE: Shape = (
    None,
    {"guest": guests.GuestListEntry, "serial": str, "not_after": UnixSeconds, "files": list[str]}
    | dict.fromkeys(("ignored", "warnings", "sites"), make_optional_field_type(list[str]))
    | {"password": make_optional_field_type(str)},
)

ANSWERS: dict[str, Shape] = {
    "error": (
        None,
        {
            "code": str,
            "detail": str,
            "hint": make_optional_field_type(str),
            "primary": make_optional_field_type(str),
            "reason": make_optional_field_type(str),
        },
    ),
    "status": (node.StatusView, {"attention": list[str]}),
    "compliance": (audit.ComplianceView, {"ok": bool, "failures": int, "warnings": int}),
    "ps": (node.WorkersView, {"source": Literal["broker", "supervisord"], "down": list[str]}),
    "peers": (failover.PeersView, {}),
    "doctor": (
        None,
        {"failures": int, "warnings": int, "mended": list[str], "findings": list[FINDING]},  # type: ignore[valid-type]  # created by defstruct
    ),
    "bugreport": (None, {"file": str, "size_bytes": int}),
    "version": (
        None,
        dict.fromkeys(("version", "commit", "python", "openssl", "libzmq", "sqlite"), str)
        | {"wire": int, "bundled": str},
    ),
    "completion": (None, {"shell": str, "script": str}),
    "up": (None, {"started": bool, "programs": int, "ca_locked": bool, "took_s": float} | CHANGED),
    "sync": (None, {"ran": bool, "reached": bool, "updated": list[str], "attention": list[str]}),
    "service-crontab": (None, {"line": str}),
    "down": (None, {"stopped": bool, "took_s": float} | CHANGED),
    "config-show": (None, {"file": str, "settings": dict[str, SETTING]}),  # type: ignore[valid-type]  # created by defstruct
    "restart": (None, {"restarted": list[str], "ca_locked": bool, "took_s": float}),
    "log-line": (
        None,
        {"at": str, "program": str, "level": str, "message": str, "fields": dict[str, Any]},
    ),
    "notify-add": (
        None,
        {
            "target": str,
            "changed": bool,
            "test": TARGET | None,
            "holders": list[str],
            "reporters": list[str],
        },
    ),
    "notify-decline": (None, {"declined": bool, "changed": bool, "holders": list[str]}),
    "notify-remove": (None, {"target": str, "changed": bool, "holders": list[str]}),
    "cert-inspect": (None, {"items": list[Description]}),
    "config-set": (None, SETTINGS_CHANGE),
    "config-unset": (None, SETTINGS_CHANGE),
    "config-share": (SharingResult, {}),
    "config-unshare": (SharingResult, {}),
    "backup-schedule": (ScheduleResult, {}),
    "config-validate": (None, {"file": str, "ok": bool}),
    "config-path": (None, {"file": str, "exists": bool}),
    "config-init": (None, {"file": str, "dry_run": bool, "text": make_optional_field_type(str)}),
    "config-schema": (None, {"json_schema": dict[str, Any]}),
    "member-list": (roster.MembersView, {}),
    "member-show": (roster.MemberView, dict.fromkeys(("sites", "ended_sites"), list[ListedSite])),
    "member-revoke": (roster.RevocationAnswer, DRY | CHANGED),
    "member-reinstate": (None, {"host": str, "state": str} | CHANGED),
    "invite-create": (console_api.InviteCreated, CHANGED),
    "invite-list": (enrollment.InviteListView, {}),
    "invite-revoke": (
        None,
        {"invite_id": str, "state": str, "members": list[str], "changed": bool},
    ),
    "enrollment": (enrollment.EnrollmentView, CHANGED),
    "approval-list": (approval.ApprovalListView, {}),
    "approval-show": (approval.ApprovalView, {}),
    "approval-approve": (approval.ApprovalView, CHANGED),
    "approval-approve-from": (approval.ApprovalListView, CHANGED),
    "approval-deny": (approval.ApprovalView, CHANGED),
    "ca-show": (ca.CAInfoView, {"host": str, "role": str, "primary": str}),
    "ca-unlock": (ca.CAInfoView, CHANGED),
    "ca-lock": (ca.CAInfoView, CHANGED),
    "ca-renew": AUTHORITY,
    "ca-request": (None, {"file": str, "next": list[str]}),
    "ca-install": (ca.CAInfoView, {}),
    "ca-reissue": (ca.CAInfoView, {"reissued": bool} | CHANGED),
    "ca-root-key-add-passphrase": (None, {"opens_with_passphrase": bool} | CHANGED),
    "ca-root-key-remove-passphrase": (None, {"opens_with_passphrase": bool} | CHANGED),
    "ca-share-root-key": (None, {"root_key": str, "root_key_sharing": str} | CHANGED),
    "ca-slot-list": (None, {"state": str, "slots": list[ca.KeySlotView]}),
    "ca-slot-add": (slot.KeySlotChangeReply, CHANGED),
    "ca-slot-remove": (slot.KeySlotChangeReply, CHANGED),
    "ca-policy-show": (policy.PolicyView, {}),
    "ca-policy-set": (policy.PolicyView, DRY),
    "ca-rollover": (rollover.RolloverView, CHANGED),
    "ca-export": (None, {"pem": str, "file": str, "crl_number": int}),
    "ca-reclaim": (ReclaimView, CHANGED | DRY),
    "ca-destroy": (backup.DestroyResult, CHANGED),
    "ledger-migrate": (cross_sign_and_migrate.LedgerMigrationResult, {}),
    "guest-sign": GUEST_CERTIFICATE,
    "guest-make": GUEST_CERTIFICATE,
    "guest-link": (
        None,
        dict.fromkeys(("device", "url", "password"), str)
        | {"expires_at": UnixSeconds, "roots": list[phone_link.LinkedRoot]}
        | {"sites": make_optional_field_type(list[str])},
    ),
    "guest-invite": (acme.GuestEABCredentials, {"directory": str}),
    "guest-list": (None, {"guests": list[guests.GuestListEntry]}),
    "guest-show": GUEST,
    "guest-names": (guests.GuestView, CHANGED | OWNER),
    "guest-grant": (guests.GuestView, CHANGED | OWNER),
    "guest-probe": (guests.GuestView, CHANGED),
    "guest-revoke": (
        None,
        dict.fromkeys(("guest", "serial", "account", "state"), str)
        | {"checks": CheckReach | None}
        | CHANGED,
    ),
    **dict.fromkeys(
        ("cert-add", "cert-edit"),
        (
            None,
            {"service": str, "not_after": UnixSeconds, "files": str, "served": str, "setup": str}
            | {"advice": str, "settings": str, "changes": list[str], "dns": list[DNSNote]}
            | {"site_lines": str, "reason": str, "local_names": list[NameResolution]}
            | {"site": PROXY_SITE | None}
            | CHANGED,
        ),
    ),
    "cert-site-plan": (
        None,
        {"service": str, "file": str, "text": str, "settings": str} | DRY | CHANGED,
    ),
    "cert-apply": (FileApplied, {}),
    "cert-export": (None, {"text": str, "services": list[str], "notes": list[str]}),
    "cert-guard": (SiteGuarded, {}),
    "cert-rewrite": (SitesRewritten, {}),
    "cert-remove": (None, {"service": str, "state": str, "revoked": bool} | CHANGED),
    "cert-list": (None, {"services": list[SERVICE_CERTIFICATE]}),  # type: ignore[valid-type]  # created by defstruct
    "cert-list-services": (None, {"services": list[MESH_SERVICE]}),  # type: ignore[valid-type]  # created by defstruct
    "cert-show-service": (
        MESH_SERVICE,
        dict.fromkeys(("refusal", "add_command"), make_optional_field_type(str))
        | SITES
        | {"resolution": list[NameResolution], "admitted": list[str] | None}
        | {"site_state": str, "site_caveats": list[str]}
        | {"visit": SiteVisit | None, "ways_around": list[Problem]},
    ),
    "cert-dns": (
        None,
        {"names": list[dict[str, str]], "records": dict[str, list[str]], "unknown": list[str]}
        | {"unannounced": list[str]},
    ),
    "cert-grant": (guests.GuestView, CHANGED),
    "cert-revoke-service": (None, {"service": str, "host": str} | CHANGED),
    "cert-list-all": (None, {"certificates": list[inventory.CertificateListEntry]}),
    "cert-revoke": (
        None,
        {
            "serial": str,
            "changed": bool,
            "certificate": make_optional_field_type(inventory.CertificateListEntry),
            "revoked_members": make_optional_field_type(list[str]),
            "key_holders": make_optional_field_type(list[str]),
            "same_key": make_optional_field_type(list[inventory.CertificateListEntry]),
        },
    ),
    "cert-path": (None, {"directory": str, "files": dict[str, str]}),
    "cert-needs-renewal": (None, {"state": str, "needs": bool}),
    "cert-renew": (
        None,
        {"host": str, "before": str, "after": str, "renewed": bool, "dry_run": bool}
        | {"service": make_optional_field_type(str)},
    ),
    "ssh-enable": (
        None,
        {"host_key": str, "allow": dict[str, list[str]]}
        | dict.fromkeys(("files", "host_ca", "user_ca", "consequences", "warnings"), list[str])
        | {"endpoints": list[dict[str, str | int]]}
        | DRY
        | CHANGED,
    ),
    "ssh-disable": (None, {"changed": bool}),
    "ssh-sign": (ssh.SSHUserCertificate, {"file": str}),
    "ssh-list": (ssh.SSHCertificatesView, {}),
    "ssh-revoke": (ssh.SSHRevocationAnswer, CHANGED),
    "ssh-revoke-ca": (ssh.SSHCARevocationAnswer, {"dry_run": bool} | CHANGED),
    "ssh-export": (None, {"what": str, "base64": str}),
    "hook-list": (console_api.HooksView, {}),
    "hook-add": (None, {"name": str} | DRY | CHANGED),
    "hook-allow": (None, {"name": str, "verb": str, "units": list[str]}),
    "hook-remove": (None, {"name": str} | DRY | CHANGED),
    "hook-test": (console_api.HookTestResult, {}),
    "hook-log": (console_api.HookRunsView, {}),
    "notify-list": (notice.NotificationsView, {"reporters": reporters.ReportersView | None}),
    "notify-reporters": (reporters.ReportersView, CHANGED),
    "standby-list": (standby.StandbyListView, {"attention": list[str]}),
    "review-list": (standby.MergeConflictListView, {}),
    "review-show": (standby.MergeConflictListEntry, {}),
    "review-close": (None, {"review_id": str, "state": str}),
    "drill-expiry": (None, STEPS),
    "drill-restore": (None, STEPS),
    "drill-primary-loss": (
        console_api.DrillReport,
        STEPS | {"heir": str | None, "takeover_s": float | None},
    ),
    "acme-show": (acme.ACMEEndpointsView, {"directory": str, "records": dict[str, list[str]]}),
    "acme-enable": (None, {"listen": str, "changed": bool, "serving": bool, "holders": list[str]}),
    "acme-disable": (None, {"listen": str, "changed": bool, "serving": bool, "holders": list[str]}),
    "trust-check": (TrustCheckResult, {}),
    "trust-page": (
        None,
        {
            "url": str,
            "serving": bool,
            "pin": str,
            "sha1": str,
            "other_pins": list[str],
            "other_urls": dict[str, str],
            "changed": bool,
            "holders": list[str],
        },
    ),
    "trust-status": (None, TRUST),
    "trust-install": (None, TRUST | DRY | CHANGED),
    "trust-uninstall": (None, TRUST | DRY | CHANGED),
    "audit-show": (audit.AuditView, {}),
    "audit-export": (None, {"file": str, "rows": int, "last": int}),
    "backup-create": (backup.BackupView, {}),
    "backup-copies": (backup_copies.BackupCopiesView, CHANGED),
    "backup-list": (backup.BackupListView, {}),
    "login-enable": (LoginEnabled, {}),
    "login-disable": (login.LoginChanged, {}),
    "login-show": (LoginSetup, {}),
    "login-list": (login.PeopleView, {}),
    "login-block": (login.PersonBlockAnswer, {}),
    "login-unblock": (login.PersonUnblockAnswer, {}),
    "dashboard-enable": (dashboard.ListenerResult, {}),
    "dashboard-disable": (dashboard.ListenerResult, {}),
    "dashboard-grant": (dashboard.GrantResult, {}),
    "dashboard-withdraw": (dashboard.WithdrawResult, {}),
    "dashboard-list": (dashboard.ListResult, {}),
    "person-list": (OwnersView, {"sites": list[sites.Site], "visitors": list[sites.Visitor]}),
    "person-show": (OwnersView, {"sites": list[sites.Site], "visitor": sites.Visitor}),
    "person-allow": (sites.SitesChanged, SITE_STATES | DRY),
    "person-disallow": (sites.SitesChanged, SITE_STATES | DRY),
    "person-restore": (lost_lists.ListsRestored, SITE_STATES | DRY),
    "person-assign": (OwnerChange, {}),
    "person-revoke": ENDED_ACCESS,
    "token-create": (token.TokenCreated, CHANGED),
    "token-list": (token.TokensView, {}),
    "token-revoke": (None, {"name": str, "state": str} | CHANGED),
    "open": (console_api.DashboardLoginLink, {}),
    "event": (audit.AuditLogEntry, {}),
    "reload": (
        None,
        {"restarted": list[RESTARTED], "taken_over": list[str], "took_s": float, "ca_locked": bool}  # type: ignore[valid-type]  # created by defstruct
        | DRY
        | CHANGED,
    ),
    "leave": (None, {"host": str, "mesh": str, "told": bool, "aside": str} | CHANGED),
    "init": (
        ca.CreateMeshResult,
        dict.fromkeys(
            ("enrollment_open", "approval", "operator_required", "unattended"),
            make_optional_field_type(bool),
        )
        | {
            "profile": make_optional_field_type(str),
            "home": str,
            "next": list[str],
            "changed": bool,
            "passphrase": make_optional_field_type(str),
        },
    ),
    "join": (None, {"state": str} | CHANGED | dict.fromkeys(JOINED, make_optional_field_type(Any))),
    "member-reach": (roster.RevocationAnswer, {"complete": bool}),
    "member-names": (
        None,
        {"host": str, "names": list[str]}
        | dict.fromkeys(("below", "withdrawn"), list[roster.GrantedDomain])
        | DRY
        | CHANGED,
    ),
    "member-rename": (None, {"before": str, "host": str, "names": list[str]} | DRY | CHANGED),
    "enrollment-rotate-totp": (
        None,
        {
            "totp_uri": make_optional_field_type(str),
            "totp_key": make_optional_field_type(str),
            "wrong_codes": make_optional_field_type(int),
            "open": make_optional_field_type(bool),
        }
        | {"approval": make_optional_field_type(bool), "ttl_s": make_optional_field_type(int)},
    ),
    "cert-show": (
        console_api.CertificateView,
        {"due": bool, "held": str | None, "versions": list[VERSION], "delivery": DELIVERY} | SITES,  # type: ignore[valid-type]  # created by defstruct
    ),
    "cert-check": (
        None,
        {"serial": str, "not_before": UnixSeconds, "not_after": UnixSeconds, "names": list[str]}
        | {"live_serial": str | None, "matches": bool | None, "trouble": str},
    ),
    "hook-log-full": (None, {"run": console_api.HookRun | None}),
    "notify-test": (None, {"notice_id": str, "targets": list[TARGET]}),  # type: ignore[valid-type]  # created by defstruct
    "standby-nominate": (
        None,
        WAITED
        | {
            "host": make_optional_field_type(str),
            "state": make_optional_field_type(str),
            "ready": make_optional_field_type(bool),
        }
        | {"reason": make_optional_field_type(str), "hint": make_optional_field_type(str)}
        | CHANGED,
    ),
    "standby-remove": (None, {"host": str} | CHANGED),
    "standby-sync": (None, {"detail": str}),
    "standby-promote": (
        standby.PromotionAnswer,
        DRY
        | {
            "primary": make_optional_field_type(bool),
            "took_s": make_optional_field_type(float),
            "withheld": make_optional_field_type(str),
        }
        | CHANGED,
    ),
    "standby-step-down": (
        standby.StepDownAnswer,
        {"took_over": make_optional_field_type(bool), "took_s": make_optional_field_type(float)}
        | CHANGED,
    ),
    "audit-verify": (
        None,
        {"ok": bool, "rows": int, "head_hash": str, "first_bad": int | None, "detail": str}
        | {
            "witnesses": make_optional_field_type(int),
            "contradicted_by": make_optional_field_type(list[str]),
        }
        | {
            "file": make_optional_field_type(str),
            "first": make_optional_field_type(int),
            "last": make_optional_field_type(int),
        },
    ),
    "backup-verify": RESTORED,
    "backup-restore": RESTORED,
    "service-install": (None, SERVICE | CHANGED),
    "service-uninstall": (None, SERVICE | CHANGED),
    "service-status": (
        None,
        {"installed": bool}
        | dict.fromkeys(
            ("unit", "file", "home", "state", "at_boot"), make_optional_field_type(str)
        ),
    ),
    "worker-enroll": (remote_workers.RemoteWorkerView, DRY | {"listen": str}),
    "worker-list": (remote_workers.RemoteWorkersView, {}),
    "worker-revoke": (remote_workers.RemoteWorkerView, DRY | CHANGED),
}


def build_json_output_schema() -> dict[str, Any]:
    """Return a schema with one alternative per output type, selected by its `schema` field."""
    kinds = [
        _build_command_output_struct(name, view, extra_fields)
        for name, (view, extra_fields) in ANSWERS.items()
    ]
    schemas, parts = msgspec.json.schema_components(kinds, ref_template="#/$defs/{name}")
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "What certmesh says with --json",
        "oneOf": list(schemas),
        "$defs": dict(sorted(parts.items())),
    }


def _build_command_output_struct(
    name: str, view: type[msgspec.Struct] | None, extra_fields: Fields
) -> type[msgspec.Struct]:
    fields = {"schema": Literal[f"certmesh.{name}/1"]}
    fields["problems"] = make_optional_field_type(list[_convert_to_json_output_struct(Problem)])
    if "-revoke" in name or name in {
        "cert-remove",
        "dashboard-withdraw",
        "login-block",
        "member-reach",
        "person-disallow",
    }:
        fields["enforcement"] = make_optional_field_type(
            _convert_to_json_output_struct(EnforcementReport)
        )
        if name != "member-reach":
            fields["dry_run"] = make_optional_field_type(bool)
    fields |= _get_json_output_fields(view) if view is not None else {}
    fields |= {key: _convert_to_json_output_type(kind) for key, kind in extra_fields.items()}
    return _define_struct_from_fields(name, fields)


def _define_struct_from_fields(name: str, fields: Fields) -> type[msgspec.Struct]:
    # Optional fields go last, because a required field cannot follow one with a default.
    required = [(key, kind) for key, kind in fields.items() if UnsetType not in get_args(kind)]
    optional = [(key, kind, UNSET) for key, kind in fields.items() if UnsetType in get_args(kind)]
    return msgspec.defstruct(name, [*required, *optional])


def _get_json_output_fields(view: type[msgspec.Struct]) -> Fields:
    """Return a struct's fields with the names and types used in JSON output."""
    hints = get_type_hints(view)
    fields = {}
    for field in msgspec.structs.fields(view):
        if (view, field.name) in OMITTED_FIELDS or command_spans.holds_places(field.name, view):
            continue
        hint = hints[field.name]
        if field.name.endswith("_ms"):
            fields[f"{field.name[:-3]}_s"] = float | None if type(None) in get_args(hint) else float
        else:
            fields[field.encode_name] = _convert_to_json_output_type(hint)
    return fields


@cache
def _convert_to_json_output_struct(view: type[msgspec.Struct]) -> type[msgspec.Struct]:
    name = RENAMED.get(view, view.__name__)
    return _define_struct_from_fields(name, _get_json_output_fields(view))


def _convert_to_json_output_type(hint: Any) -> Any:
    """Return the type that represents `hint` in JSON output."""
    if hint is Wording:
        return str
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return _convert_to_json_output_struct(hint)
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin in (tuple, list):
        return list[_convert_to_json_output_type(parts[0])]  # type: ignore[misc]  # built at run time
    if origin in (dict, Mapping):
        return dict[str, _convert_to_json_output_type(parts[1])]  # type: ignore[misc]  # built at run time
    if origin in (Union, types.UnionType):
        return Union[tuple(_convert_to_json_output_type(part) for part in parts)]  # noqa: UP007 (built at run time)
    return JSON_TYPES.get(hint, hint)


def render_json_output_schema() -> str:
    """Return the contents of answers.json."""
    return json.dumps(build_json_output_schema(), indent=1) + "\n"


if __name__ == "__main__":
    FILE.parent.mkdir(exist_ok=True)
    FILE.write_text(render_json_output_schema())
