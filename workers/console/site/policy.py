"""The policy editor: a form, a preview of the change and a confirmation.

Values use the syntax and parser of `certmesh ca policy set`, and the broker validates them the same
way. Nothing is applied until the operator has seen which members would get no new certificates.
Only the edited settings are submitted, so concurrent changes to others are kept. Each field has a
hidden twin with the value that the page showed, which tells an edit from a stale value.
"""

import re
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from broker.common.display.policy_text import NONE, format_policy_items, parse_policy_patch
from broker.common.errors import MalformedMessageError, MeshError, PolicyRefusedError
from broker.wire.api import get_endpoint
from broker.wire.authority.policy import (
    SCAN_TIMEOUT_MS,
    GetPolicy,
    Policy,
    PolicyPatch,
    PolicyView,
    SetPolicy,
)
from broker.wire.authority.profiles import PROFILES
from broker.wire.base import Body
from workers.console.endpoints import build_route
from workers.console.site.forms import parse_form_fields
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.console.site.render import make_redirect_response
from workers.console.site.submissions import PAGE_FIELD, TOKEN_FIELD
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    validate_request,
)

PATH = "/settings/policy"
YES_NO = ("yes", "no")
LISTS = ("names", "networks")
SHOWN = "shown_"


class PolicyForm(Body, frozen=True):
    """The confirmed settings, and their hidden twins."""

    fields: dict[str, str]


class PolicyField(msgspec.Struct, frozen=True):
    """A form field for one policy setting. `key` is its name on the command line."""

    key: str
    label: str
    hint: str = ""
    choices: tuple[str, ...] = ()


POLICY_FIELDS = (
    PolicyField("profile", "Profile", "changing it resets the last three settings", (*PROFILES,)),
    PolicyField("names", "Names", "one per line, such as *.home.arpa"),
    PolicyField("networks", "Networks", "one per line, such as 192.168.0.0/16; - for none"),
    PolicyField("wildcards", "Allow wildcard names", "", YES_NO),
    PolicyField(
        "host_domain", "Host domain", "lan gives each host a name like nas.lan; - for none"
    ),
    PolicyField("leaf_lifetime", "Certificate lifetime", "such as 30d"),
    PolicyField("renew_at", "Renew after this fraction of the lifetime", "such as 0.667"),
    PolicyField("outage_budget", "Outage budget (minimum remaining validity)", "such as 7d"),
    PolicyField("expired_grace", "Renewal grace period after expiry", "0s requires re-enrollment"),
    PolicyField("approval", "Require approval for TOTP enrollment", "", YES_NO),
    PolicyField("operator_required", "Require an operator name", "", YES_NO),
    PolicyField("unattended", "Allow unattended CA unlock", "", YES_NO),
)


async def _build_policy_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    current = await broker.ask(GetPolicy(), PolicyView, timeout_ms=SCAN_TIMEOUT_MS)
    before = dict(format_policy_items(current.policy))
    submitted = {key: request.query[key] for key in before if key in request.query}
    edits = _find_edits(submitted, request.query, before)
    content = {
        "rules": POLICY_FIELDS,
        "shown": before,
        "values": before | edits,
        "edits": edits,
        "refusal": None,
        "refused_key": "",
    }
    try:
        preview = await _preview_policy_change(request, broker, edits) if submitted else None
    except (MalformedMessageError, PolicyRefusedError) as error:
        key = _find_refused_key(error, edits)
        error.detail = error.detail.removeprefix(f"{key}: ")
        return {**content, "preview": None, "refusal": error, "refused_key": key}
    return {
        **content,
        "preview": preview,
        "changes": _list_changed_policy_settings(current.policy, preview.policy) if preview else (),
    }


def _find_edits(
    submitted: Mapping[str, str], twins: Mapping[str, str], current: Mapping[str, str]
) -> dict[str, str]:
    """Return the settings that the operator changed. A list keeps others' changes to it."""
    edits = {}
    for key, typed in submitted.items():
        text = ",".join(typed.strip().splitlines())  # a line break separates items like a comma
        shown = twins.get(SHOWN + key, current.get(key))
        if text == shown:
            continue
        is_stale_list = key in LISTS and shown is not None and shown != current[key]
        edits[key] = _merge_lists(shown or "", text, current[key]) if is_stale_list else text
    return edits


def _merge_lists(shown: str, typed: str, current: str) -> str:
    old, new, now = ([*map(str.strip, text.split(","))] for text in (shown, typed, current))
    kept = [item for item in now if item in new or item not in old]
    added = [item for item in new if item not in old and item not in now]
    return ",".join(item for item in kept + added if item not in {"", NONE}) or NONE


def _find_refused_key(error: MeshError, edits: Mapping[str, str]) -> str:
    """Return the edited setting that the error names, or else the first one."""
    named = (key for key in edits if re.search(key.replace("_", "."), error.detail))
    return next(named, next(iter(edits), ""))


async def _preview_policy_change(
    request: HTTPRequest, broker: BrokerRequester, edits: Mapping[str, str]
) -> PolicyView:
    """Have the broker dry-run the policy edits, and return the resulting policy.

    Raises:
        MeshError: The change would be rejected.
    """
    dry_run = SetPolicy(_parse_edits_as_policy_patch(edits), request.caller.operator, dry_run=True)
    return await broker.ask(validate_request(dry_run), PolicyView, timeout_ms=SCAN_TIMEOUT_MS)


def _list_changed_policy_settings(before: Policy, after: Policy) -> list[tuple[str, str, str]]:
    """Return the label, old value and new value of each changed setting."""
    old = dict(format_policy_items(before))
    labels = {rule.key: rule.label for rule in POLICY_FIELDS}
    return [
        (labels.get(key, key), old[key], new)
        for key, new in format_policy_items(after)
        if new != old[key]
    ]


def _parse_edits_as_policy_patch(edits: Mapping[str, str]) -> PolicyPatch:
    try:
        return parse_policy_patch([f"{key}={text}" for key, text in edits.items()])
    except ValueError as error:
        raise MalformedMessageError(str(error)) from None


POLICY = DashboardPageSpec(
    path=PATH,
    title="Policy",
    template="policy.html",
    compose=_build_policy_page_context,
    scope="admin",
)


def build_apply_policy_route() -> Route:
    """Return the route that applies a confirmed policy change."""
    put = build_route(get_endpoint(SetPolicy))
    return replace(put, method="POST", path=PATH, decode=_decode_form, serve=_apply)


def _decode_form(raw: bytes, _kind: type[Body]) -> PolicyForm:
    fields = {key: texts[-1] for key, texts in parse_form_fields(raw).items()}
    return PolicyForm({key: fields[key] for key in fields if key not in {TOKEN_FIELD, PAGE_FIELD}})


async def _apply(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    fields = request.get_typed_body(PolicyForm).fields
    edits = {key: text for key, text in fields.items() if not key.startswith(SHOWN)}
    if any(SHOWN + key in fields for key in LISTS):
        current = await broker.ask(GetPolicy(), PolicyView, timeout_ms=SCAN_TIMEOUT_MS)
        edits = _find_edits(edits, fields, dict(format_policy_items(current.policy)))
    change = SetPolicy(_parse_edits_as_policy_patch(edits), request.caller.operator)
    await broker.ask(validate_request(change), PolicyView, timeout_ms=SCAN_TIMEOUT_MS)
    return make_redirect_response("/settings")
