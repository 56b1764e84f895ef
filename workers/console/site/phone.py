"""The pages that take a certificate to a phone with a QR code."""

import re

from msgspec.structs import replace

from broker.common.errors import MalformedMessageError
from broker.wire.access import Person
from broker.wire.base import Body
from broker.wire.ids import Text
from broker.wire.phone_link import CreatePhoneLinkBody
from workers.console.phone_links.routes import LoadLinks
from workers.console.site.page_spec import Content, DashboardPageSpec, EmptyForm
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    StrQueryParameter,
)

STEM_LENGTH_MAX = 50


class PhoneForm(Body, frozen=True):
    """Without a `label`, the device is named after its owner."""

    label: Text = ""
    person: Person = ""


def _suggest_label(person: str) -> str:
    words = re.findall(r"[a-z0-9]+", person.partition("@")[0].lower())
    return "-".join(words)[:STEM_LENGTH_MAX].rstrip("-") + "-phone" if words else ""


async def _show_form(request: HTTPRequest, _broker: BrokerRequester) -> Content:
    person = request.query.get("person", "")
    form = request.body if isinstance(request.body, PhoneForm) else PhoneForm(person=person)
    return {"form": form, "is_known": bool(person), "suggestion": _suggest_label(form.person)}


def build_phone_page_specs(load_links: LoadLinks) -> tuple[DashboardPageSpec, ...]:
    async def create(request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        form = request.get_typed_body(PhoneForm)
        if not (label := form.label.lower() or _suggest_label(form.person)):
            raise MalformedMessageError("the device needs a name", hint="enter one, such as phone")
        body = CreatePhoneLinkBody(label, form.person, is_new_only=bool(form.person))
        link = await load_links().create(body, request.caller)
        return make_redirect_response(f"/phone/{link.link_id}")

    async def show(request: HTTPRequest, _broker: BrokerRequester) -> Content:
        return {"link": load_links().get(request.parameters["id"], request.caller)}

    async def close(request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        link = load_links().get(request.parameters["id"], request.caller)
        await load_links().end(link.link_id)
        return make_redirect_response(f"/guests/{link.label}")

    form = DashboardPageSpec(
        path="/phone",
        title="Add a phone",
        section="/people",
        template="phone.html",
        compose=_show_form,
        scope="invite",
        query=(StrQueryParameter(name="person", summary="The owner to fill in."),),
    )
    code = replace(form, path="/phone/{id}", template="phone_link.html", compose=show, query=())
    return (
        form,
        replace(form, compose=create, form=PhoneForm, retry=form),
        code,
        replace(code, compose=close, form=EmptyForm),
    )
