"""One-sentence descriptions of journal rows, for the CLI and the dashboard.

The sentences contain untrusted names, so callers must escape them for their output format.

In a template, `{field:PREFIX}` shows the prefix only if the field has a value.
"""

from collections.abc import Callable, Mapping
from string import Formatter
from types import MappingProxyType
from typing import Any

from broker.common.display import audit_codes
from broker.wire.cluster.audit import EMPTY_BYTES_TEXT, AuditLogEntry
from broker.wire.journal.records.failover import (
    GAP_RULE,
    RECOVERY_RULES,
    THEFT_RULE,
    THEFT_STEP_RULE,
)
from broker.wire.revocation import lost_holders

TEMPLATES: Mapping[str, str] = MappingProxyType(
    {
        "mesh.created": "mesh {name} was created",
        "mesh.destroyed": "the mesh was destroyed on {host}",
        "ca.unlocked": "the CA was unlocked",
        "ca.unlock_failed": "an attempt to unlock the CA failed",
        "ca.locked": "the CA was locked",
        "ca.slot_added": "an unlock method was added on {host}: {unlock_method}",
        "ca.slot_removed": "an unlock method was removed on {host}: {unlock_method}",
        "ca.half_given": "{host} was sent a key share to unlock the CA",
        "ca.rollover_started": "a CA rollover started; the new root is being distributed",
        "ca.rollover_finished": "the new CA now signs certificates",
        "ca.rollover_aborted": "the CA rollover was aborted",
        "ca.rollover_retired": "the old CA is no longer trusted",
        "ca.kit_replaced": "the recovery kit was replaced",
        "ca.root_key_shared": "the encrypted root key was given to all key holders",
        "ca.root_key_declined": "sharing the root key was declined",
        "ca.vouched": "an external root cross-signed this CA",
        "enrollment.opened": "TOTP enrollment was enabled",
        "enrollment.closed": "TOTP enrollment was disabled",
        "invite.created": "{host} was invited",
        "invite.reusable_created": "up to {uses} hosts named {pattern} were invited",
        "invite.used": "{member} used its invite",
        "invite.revoked": "an invite{about: for } was revoked",
        "totp.step_used": "an enrollment code was used",
        "totp.rotated": "the TOTP enrollment secret was rotated",
        "policy.changed": "the policy was changed: {changed}",
        "access.ended": "an operator asked to end the access of {person}",
        "access.owner_set": "the owner of the {what} {name} was set to {person}",
        "backup.copies_set": "backup copies were set to {choice}",
        "notify.reporters_set": "reporting of the CA's failure by members was set to {mode}",
        "notify.targets_lent": "{member} gets these alert targets, to report the CA's failure: "
        "{targets}",
        "settings.shared": "the {feature} settings of all key holders were changed",
        "join.refused": "a join request from {host} at {source} was rejected: {error}",
        "approval.pending": "{host} at {source} requested to join",
        "approval.granted": "a request{about: from } was approved by {operator}",
        "approval.denied": "a request{about: from } was denied by {operator}: {reason}",
        "approval.expired": "a request{about: from } expired without a decision",
        "member.joined": "{host} joined the mesh",
        "member.duties_changed": "{member} reported a change in what it serves",
        "member.moved": "the addresses of {member} changed",
        "member.revoked": "{host} was revoked: {reason}",
        "member.reinstated": "the name {host} can be enrolled again",
        "member.renamed": "{before} was renamed to {host}",
        "certificate.issued": "a certificate was issued to {member}",
        "certificate.renewed": "the certificate of {member} was renewed",
        "certificate.revoked": "certificate {serial}{holder: of } was revoked: {reason}",
        "certificate.served": "{member} reported that {deployment}",
        "service.renewal_requested": "{host} was asked to renew its service {label}",
        "certificate.renewal_requested": "a renewal of {member} was requested",
        "certificate.renewal_failed": "renewal of {member} failed: {detail}",
        "auth.failed": "{host} presented a certificate that was rejected: {error}",
        "standby.nominated": "{host} was nominated as a standby",
        "standby.ready": "{host} is ready to take over",
        "standby.removed": "{host} is no longer a standby: {reason}",
        "failover.promoted": "{host} became primary {promotion}",
        "failover.confirmed": "{host} was confirmed as primary",
        "failover.demoted": "{host} stepped down for {successor}: {cause}",
        "request.forwarded": "the standby {host} forwarded to {primary} a request to {request}",
        "merge.adopted": "an entry from a former primary was merged: {merged}",
        "merge.conflict": "a merge conflict about {subject} was resolved and needs review",
        "merge.reviewed": "a review{about: concerning } was closed",
        "token.created": "API token {name} was created",
        "token.revoked": "API token {name} was revoked",
        "dashboard.granted": "a certificate of {label} was given dashboard access: {scopes}",
        "dashboard.withdrawn": "the dashboard access of a certificate of {label} was withdrawn",
        "domain.granted": "{host} may take service names below {domain} without an approval",
        "domain.name_taken": "{host} took the name {name} for its service {label}",
        "site.list_created": "{site} admits only those on its list",
        "site.granted": "{site} admits {name}",
        "grant.withdrawn": "{what} was withdrawn",
        "backup.created": "{host} created a backup",
        "backup.restored": "the mesh was restored from a backup on {host}",
        "audit.broken": "the journal head recorded by {host} does not match this journal",
        "action.refused": "a request to {request} was rejected: {error}",
        "worker.enrolled": "{host} was authorized to run renewal workers",
        "worker.bound": "the renewal workers of {member} registered their key",
        "worker.revoked": "{host} may no longer run renewal workers",
        "guest.created": "{label} was granted {names}",
        "guest.changed": "the names of {label} changed: {names}",
        "guest.certified": "{label} was issued a certificate for {names}",
        "guest.probes_changed": "the probe targets of {label} changed: {targets}",
        "guest.served": "{label} serves its certificate {serial} at {target}",
        "guest.revoked": "{label} was revoked: {reason}",
        "ssh.authority_published": "the SSH CA keys were added to the trust bundle",
        "ssh.host_certified": "{host} was issued an SSH host certificate for {principals}",
        "ssh.user_certified": "{label} was issued an SSH certificate with the roles {roles}",
        "ssh.revoked": "SSH {usage} keys of {label} were revoked: {reason}",
        "ssh.label_revoked": "all SSH certificates of {label} were revoked: {reason}",
        "ssh.host_keys_proven": "{host} proved that it has its SSH host keys",
        "ssh.authority_retired": "the old SSH CA keys were removed from the trust bundle",
        "login.configured": "sign-in for people was configured",
        "login.disabled": "sign-in for people was disabled",
        "login.registered": "{label} signed in for the first time, at {issuer}",
        "login.used": "{label} signed in with the roles {roles}",
        "login.blocked": "{label} was blocked: {reason}",
        "login.unblocked": "{label} may sign in again",
        "acme.account_bound": "an ACME client{about: of } registered from {source}: {client}",
        "acme.contact_changed": "an ACME client{about: of } changed its contact addresses",
        "acme.key_changed": "an ACME client{about: of } changed its account key",
        "acme.account_ended": "an ACME client{about: of } deactivated its account",
        "acme.ordered": "an ACME client{about: of } ordered a certificate for {names}",
        "acme.authorized": "an ACME client{about: of } passed validation for {name}",
        "acme.refused": "an ACME client{about: of } failed validation for {name}: {detail}",
    }
)
MACHINE_KEY_TEMPLATE = "{member} registered its identity key as a key holder"
"""For a `member.moved` row that records a machine key instead of new addresses."""
CA_RENEWED_TEMPLATE = "{member} switched to the renewed CA certificate"
"""For a `member.moved` row that records a renewed CA certificate instead of new addresses."""
GUEST_CREATED_WITH_DOMAINS_TEMPLATE = (
    "{label} was granted {names} and validated subdomains of {below}"
)
GUEST_CHANGED_WITH_DOMAINS_TEMPLATE = (
    "{label} is now authorized for {names} and validated subdomains of {below}"
)
"""For rows that also grant domains."""
GUEST_CERT_REVOKED_TEMPLATE = "one certificate of {label} was revoked: {reason}"
"""For a row that revokes one serial number and leaves the guest active."""
ACCOUNT_REVOKED_TEMPLATE = "an ACME account{about: of } was revoked"
"""For an account that an operator ended, not its client."""
EAB_ACCOUNT_TEMPLATE = (
    "an ACME client{about: of } registered from {source} with the EAB key of {actor}: {client}"
)
"""For an account that needed no approval."""
RECOVERY_TEMPLATE = "{subject} had lost data, and recovered its revocations from the hosts"
ACME_APPROVAL_TEMPLATE = "an ACME client at {source} requested certificates for {sans}"
"""For an approval request from an ACME client instead of a joining host."""
CROSS_SIGN_REQUESTED_TEMPLATE = "a cross-signature for this CA was requested from an external root"
"""For a row that has no cross-signed certificate yet."""
SANS_CHANGED_TEMPLATE = "the certificate names of {host} changed: {sans}"
"""For a rename that changed only the SANs."""
_TEMPLATE_OVERRIDES: tuple[tuple[str, Callable[[Mapping[str, Any]], bool], str], ...] = (
    (
        "access.owner_set",
        lambda fields: not fields.get("person"),
        "the owner of the {what} {name} was removed",
    ),
    (
        "invite.created",
        lambda fields: bool(fields.get("parent")),
        "{host} presented a reusable invite",
    ),
    (
        "invite.created",
        lambda fields: bool(fields.get("below")),
        "{host} was invited, and may take service names below {below}",
    ),
    (
        "invite.created",
        lambda fields: bool(fields.get("person")),
        "{host} was invited for {person}",
    ),
    (
        "invite.reusable_created",
        lambda fields: bool(fields.get("person")),
        "up to {uses} hosts named {pattern} were invited for {person}",
    ),
    (
        "failover.promoted",
        lambda fields: not fields["promotion"],
        "{host} became primary: {cause}",
    ),
    (
        "request.forwarded",
        lambda fields: bool(fields["error"]),
        "{primary} rejected a request to {request} that the standby {host} forwarded: {error}",
    ),
    (
        "action.refused",
        lambda fields: bool(fields["refused"]),
        "a request to {request} ({refused}) was rejected: {error}",
    ),
    (
        "certificate.revoked",
        lambda fields: not fields.get("serial"),
        "a compromised key{key_hash: with the hash } was blocked: {reason}",
    ),
    (
        "member.renamed",
        lambda fields: fields.get("before") == fields.get("host"),
        SANS_CHANGED_TEMPLATE,
    ),
    (
        "guest.created",
        lambda fields: bool(fields.get("below")),
        GUEST_CREATED_WITH_DOMAINS_TEMPLATE,
    ),
    (
        "guest.changed",
        lambda fields: bool(fields.get("below")),
        GUEST_CHANGED_WITH_DOMAINS_TEMPLATE,
    ),
    (
        "guest.created",
        lambda fields: bool(fields.get("below")) and not fields.get("names"),
        "{label} was granted validated subdomains of {below}",
    ),
    (
        "guest.changed",
        lambda fields: bool(fields.get("below")) and not fields.get("names"),
        "{label} is now authorized for validated subdomains of {below}",
    ),
    (
        "guest.served",
        lambda fields: not fields.get("serial"),
        "{label} serves a foreign certificate at {target}",
    ),
    (
        "guest.served",
        lambda fields: bool(fields.get("subject")),
        "{label} serves a chain that clients reject at {target}: {subject}",
    ),
    (
        "guest.probes_changed",
        lambda fields: not fields.get("targets"),
        "{label} is no longer probed",
    ),
    (
        "login.used",
        lambda fields: bool(fields.get("username")),
        "{label} (unverified: {username}) signed in with the roles {roles}",
    ),
    (
        "login.used",
        lambda fields: bool(fields.get("unverified_email")),
        "{label} (unverified: {unverified_email}) signed in with the roles {roles}",
    ),
    (
        "enrollment.opened",
        lambda fields: bool(fields.get("reset")),
        "TOTP enrollment was enabled, and the count of wrong codes was reset",
    ),
    ("guest.revoked", lambda fields: bool(fields.get("serial")), GUEST_CERT_REVOKED_TEMPLATE),
    (
        "guest.revoked",
        lambda fields: bool(lost_holders.parse_id(str(fields.get("guest_id")))),
        "any host or device named {label} that a restore had lost was revoked: {reason}",
    ),
    (
        "acme.account_bound",
        lambda fields: bool(fields.get("guest_id")) and not fields.get("approval_id"),
        EAB_ACCOUNT_TEMPLATE,
    ),
    ("acme.account_ended", lambda fields: fields["actor"] != "acme", ACCOUNT_REVOKED_TEMPLATE),
    (
        "ssh.revoked",
        lambda fields: not fields.get("keys"),
        "earlier SSH {usage} certificates of {label} were revoked: {reason}",
    ),
    (
        "ssh.revoked",
        lambda fields: not fields.get("label"),
        "an SSH {usage} revocation was recovered: {reason}",
    ),
    (
        "notify.targets_lent",
        lambda fields: bool(fields.get("earlier")),
        "{member} reported that it has held these alert targets: {earlier}",
    ),
    (
        "notify.targets_lent",
        lambda fields: not fields.get("targets"),
        "{member} no longer gets the alert targets",
    ),
    (
        "settings.shared",
        lambda fields: bool(fields.get("resealed")),
        "the shared {feature} settings were re-encrypted for the new CA",
    ),
    ("merge.conflict", lambda fields: fields.get("rule") in RECOVERY_RULES, RECOVERY_TEMPLATE),
    (
        "merge.conflict",
        lambda fields: fields.get("rule") == GAP_RULE,
        "changes may be missing on {subject}",
    ),
    (
        "merge.conflict",
        lambda fields: fields.get("rule") == THEFT_RULE,
        "{subject} was reported stolen with the CA key",
    ),
    (
        "merge.conflict",
        lambda fields: fields.get("rule") == THEFT_STEP_RULE,
        "the theft{about: of } requires a step: {theft_step}",
    ),
    ("approval.pending", lambda fields: fields.get("method") == "acme", ACME_APPROVAL_TEMPLATE),
    (
        "approval.pending",
        lambda fields: fields.get("method") == "service",
        "{source} requested {sans} for its service {host}",
    ),
    (
        "auth.failed",
        lambda fields: fields["actor"] == "console",
        "{host} presented an API token that is unknown, revoked or expired",
    ),
    (
        "guest.changed",
        lambda fields: fields.get("follows_policy") is True,
        "{label} now follows the policy's lifetime",
    ),
    (
        "guest.changed",
        lambda fields: fields.get("follows_policy") is False,
        "{label} was given a lifetime of its own",
    ),
    ("member.moved", lambda fields: bool(fields.get("holder_key")), MACHINE_KEY_TEMPLATE),
    (
        "member.moved",
        lambda fields: fields.get("issuing", EMPTY_BYTES_TEXT) != EMPTY_BYTES_TEXT,
        CA_RENEWED_TEMPLATE,
    ),
    (
        "ca.vouched",
        lambda fields: fields.get("cross", EMPTY_BYTES_TEXT) == EMPTY_BYTES_TEXT,
        CROSS_SIGN_REQUESTED_TEMPLATE,
    ),
)
"""Alternative templates as (event, predicate, template). The last match wins."""
_SHORT_ID_LENGTH = 8


def describe_audit_entry(line: AuditLogEntry) -> str:
    """Describe an audit log entry in one sentence, or return the name of an unknown event."""
    fields: dict[str, Any] = {**line.fields, "actor": line.actor}
    if line.merged_fields:
        merged = {**line.merged_fields, "actor": fields["origin"]["actor"]}
        fields["merged"] = _describe(fields["event"], merged, line.about)
    return _describe(line.event, fields, line.about)


def _describe(event: str, record: Mapping[str, Any], about: str) -> str:
    fields = {**record, **_put_into_words(record, about)}
    template = TEMPLATES.get(event, "")
    for overridden, matches, alternative in _TEMPLATE_OVERRIDES:
        if event == overridden and matches(fields):
            template = alternative
    return _fill(template, fields) or event


def _put_into_words(record: Mapping[str, Any], about: str) -> dict[str, object]:
    """Return the fields that templates use in place of a record's IDs and codes."""
    return {
        "about": about,
        "member": about or f"host {record.get('member_id', '')[:_SHORT_ID_LENGTH]}",
        "label": about if about and "guest_id" in record else record.get("label"),
        "refused": about or record.get("subject"),
        "error": audit_codes.describe_error(record.get("code", "")),
        "request": audit_codes.describe_action(record.get("action", "")),
        "promotion": audit_codes.PROMOTIONS.get(record.get("cause", "")),
        "deployment": audit_codes.DEPLOYMENT_STATES.get(record.get("state", "unknown")),
        "theft_step": audit_codes.THEFT_STEPS.get(record.get("subject", "")),
        "unlock_method": audit_codes.UNLOCK_METHODS.get(record.get("slot_kind", "")),
    }


def _fill(template: str, fields: Mapping[str, object]) -> str:
    """Fill in a template. One that ends in `: {field}` loses the colon if that field is empty."""
    parts = []
    for literal, name, prefix, _conversion in Formatter().parse(template):
        value = _format_value(fields.get(name) if name else None)
        is_dangling = not value and template.endswith(f": {{{name}}}")
        parts.append(literal.removesuffix(": ") if is_dangling else literal)
        if value:
            parts += [prefix or "", value]
    return "".join(parts)


def _format_value(value: object) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(str, value))
    return "" if value is None else str(value)
