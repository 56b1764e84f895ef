"""The pages that end a person's access."""

from urllib.parse import unquote

from msgspec.structs import replace

from broker.common.display.revocation_report import iter_plan_warnings
from broker.common.errors import NotFoundError
from broker.wire.base import Body
from broker.wire.ids import Text
from broker.wire.people.end_access import EndAccess, EndAccessAnswer
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.console.site.people import NOUNS
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    StrQueryParameter,
    validate_request,
)


class EndAccessForm(Body, frozen=True):
    """`confirmed` has the percent-encoded keys of the entries that the operator saw and chose."""

    confirmed: tuple[str, ...] = ()
    reason: Text = ""


def _build_dry_run(request: HTTPRequest) -> EndAccess:
    person = request.query.get("name", "").strip()
    if not person:
        raise NotFoundError("no person was named", hint="choose one on the People page")
    # Unlike an API token, the session of an admin may end every kind of access.
    return EndAccess(person, dry_run=True, operator=request.caller.operator)


async def _preview(request: HTTPRequest, broker: BrokerRequester) -> Content:
    answer = await broker.ask(validate_request(_build_dry_run(request)), EndAccessAnswer)
    reason = request.body.reason if isinstance(request.body, EndAccessForm) else ""
    # A suggested person's own page ends all of their access, and not only what has a box.
    similar = [one for one in answer.similar if one.person not in answer.suggested]
    selectable = [one for one in similar if one.kind in answer.allowed_kinds]
    unchosen = (*answer.forbidden, *similar, *answer.servers)
    return {
        **_describe(answer),
        "selectable": selectable,
        "beyond": [one for one in unchosen if one not in selectable],
        "reason": reason,
    }


async def _end_access(request: HTTPRequest, broker: BrokerRequester) -> Content:
    form = request.get_typed_body(EndAccessForm)
    confirmed = tuple(map(unquote, form.confirmed))
    end = replace(_build_dry_run(request), dry_run=False, reason=form.reason, confirmed=confirmed)
    return _describe(await broker.ask(validate_request(end), EndAccessAnswer))


def _describe(answer: EndAccessAnswer) -> Content:
    warnings = (*answer.problems, *iter_plan_warnings(answer))
    return {"answer": answer, "warnings": warnings, "nouns": NOUNS}


END_ACCESS = DashboardPageSpec(
    path="/access/end",
    title="End a person's access",
    template="end_access.html",
    compose=_preview,
    scope="admin",
    section="/people",
    query=(StrQueryParameter(name="name", summary="The person."),),
)
ACCESS_ENDED = replace(
    END_ACCESS,
    template="access_ended.html",
    compose=_end_access,
    form=EndAccessForm,
    retry=END_ACCESS,
)
