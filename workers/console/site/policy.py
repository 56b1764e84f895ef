"""The policy editor: a form, a preview of the change and a confirmation.

Values use the syntax and parser of `certmesh ca policy set`, and the broker validates them the same
way. Nothing is applied until the operator has seen which members would get no new certificates.
Only the edited settings are submitted, so concurrent changes to others are kept.
"""

from collections.abc import Callable, Mapping

import msgspec

from broker.common.display.policy_text import format_policy_items, parse_policy_patch
from broker.common.errors import MalformedMessageError, PolicyRefusedError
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
from workers.console.site.forms import adapt_api_route_for_form, parse_form_fields
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, Route, validate_request

PATH = "/settings/policy"
YES_NO = ("yes", "no")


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
    submitted = {  # in the fields for lists, a line break separates items like a comma
        key: ",".join(request.query[key].strip().splitlines())
        for key in before
        if key in request.query
    }
    edits = {key: text for key, text in submitted.items() if text != before[key]}
    content = {
        "rules": POLICY_FIELDS,
        "values": before | submitted,
        "edits": edits,
        "refusal": None,
    }
    try:
        preview = await _preview_policy_change(request, broker, edits) if submitted else None
    except (MalformedMessageError, PolicyRefusedError) as error:
        return {**content, "preview": None, "refusal": error}
    return {
        **content,
        "preview": preview,
        "changes": _list_changed_policy_settings(current.policy, preview.policy) if preview else (),
    }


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
    return adapt_api_route_for_form(put, PATH, "/settings", _decode_policy_form)


def _decode_policy_form(raw: bytes, kind: Callable[..., Body]) -> Body:
    return kind(
        patch=_parse_edits_as_policy_patch(
            {key: texts[-1] for key, texts in parse_form_fields(raw).items()}
        )
    )
