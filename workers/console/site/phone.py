"""The pages that take a certificate to a phone with a QR code."""

import hashlib
import re
from contextlib import suppress

from msgspec.structs import replace

from broker.common import folding, person_names
from broker.common.errors import MalformedMessageError, MeshError
from broker.wire.base import Body
from broker.wire.certificates.phone_link import CreatePhoneLinkBody, PhoneLink
from broker.wire.hostname import is_dns_name
from broker.wire.ids import Text
from broker.wire.people.access import AccessKind, GetLabelHistory, LabelHistory, Person
from workers.console.phone_links import site_links
from workers.console.phone_links.handover import find_device
from workers.console.phone_links.routes import LoadLinks
from workers.console.site import new_person, site_lists
from workers.console.site.owners import find_owner
from workers.console.site.page_spec import Content, DashboardPageSpec, EmptyForm
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    StrQueryParameter,
    validate_request,
)

STEM_LENGTH_MAX = 50
SUFFIXES = ("", *(f"-{number}" for number in range(2, 10)))


class PhoneForm(Body, frozen=True):
    """Without a `label`, the device is named after its owner."""

    label: Text = ""
    person: Person = ""
    sites: tuple[Text, ...] = ()
    optional_root: bool = False


def _make_label(text: str) -> str:
    """Turn "Zoë's iPhone" into `zoes-iphone`."""
    if is_dns_name(text.lower()):
        return text.lower()
    letters = folding.fold_accents(text).replace("'", "")
    return "-".join(re.findall(r"[a-z0-9]+", letters))[:STEM_LENGTH_MAX].rstrip("-")


async def _suggest_label(broker: BrokerRequester, person: str) -> str:
    """Return a name after the owner that is free and was never anybody else's, or ""."""
    stem = _make_stem(person_names.normalize(person)) if person.strip() else ""
    for suffix in SUFFIXES if stem else ():
        label = stem + suffix
        device = await find_device(broker, label)
        history = await broker.ask(validate_request(GetLabelHistory(label, person)), LabelHistory)
        if not (history.has_other_owner or (device and device.guest.not_after)):
            return label
    return ""


def _make_stem(person: str) -> str:
    """A name without Latin letters gets digits of its own, so that no two people share `phone`."""
    stem = _make_label(f"{person.partition('@')[0]} phone")
    return f"phone-{hashlib.sha256(person.encode()).hexdigest()[:6]}" if stem == "phone" else stem


async def _show_form(request: HTTPRequest, broker: BrokerRequester) -> Content:
    person = request.query.get("person", "")
    form = request.body if isinstance(request.body, PhoneForm) else PhoneForm(person=person)
    suggestion = await _suggest_label(broker, form.person)
    is_admin = not request.caller.lacks_admin_scope
    name = person_names.normalize(form.person)
    lists = None if person else await site_lists.fetch(broker)
    existing = await new_person.find_existing(request, broker, name, lists)
    return {
        "form": form,
        "is_known": bool(person),
        "existing": existing,
        "needs_admin": bool(site_lists.list_sites_of(lists, existing)),
        "suggestion": suggestion,
        "sites": lists.sites if lists and is_admin else (),
    }


async def _describe_access(
    request: HTTPRequest, broker: BrokerRequester, link: PhoneLink
) -> Content:
    """Return whose phone it is and, to an admin, what it opens. `sites` is None if not known."""
    if link.is_revoked:  # its label may be another's by now
        return {"owner": "", "sites": None}
    owner = await find_owner(request, broker, AccessKind.DEVICE, link.label)
    sites = None
    if not request.caller.lacks_admin_scope:
        with suppress(MeshError):  # the code is of use without them
            sites = await site_links.list_sites(broker, link.label)
    return {"owner": link.person if owner is None else owner, "sites": sites}


def add_open_links(person_page: DashboardPageSpec, load_links: LoadLinks) -> DashboardPageSpec:
    """Return a person's page that also lists the open links of their devices."""

    async def compose(request: HTTPRequest, broker: BrokerRequester) -> Content | HTTPResponse:
        content = await person_page.compose(request, broker)
        if isinstance(content, HTTPResponse):
            return content
        labels = {one.name for one in content["person"].access if one.kind is AccessKind.DEVICE}
        return {**content, "open_links": await load_links().list_open(request.caller, labels)}

    return replace(person_page, compose=compose)


def build_phone_page_specs(load_links: LoadLinks) -> tuple[DashboardPageSpec, ...]:
    async def show_form(request: HTTPRequest, broker: BrokerRequester) -> Content:
        content = await _show_form(request, broker)
        return {**content, "open_links": await load_links().list_open(request.caller)}

    async def create(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        form = request.get_typed_body(PhoneForm)
        typed = form.label.strip()
        label = _make_label(typed) if typed else await _suggest_label(broker, form.person)
        if not label:
            raise MalformedMessageError(
                "the device needs a name in Latin letters or digits",
                hint="enter one, such as work-phone",
            )
        name = person_names.normalize(form.person)
        await new_person.check(request, broker, name, form.sites)
        body = CreatePhoneLinkBody(
            label, form.person, is_new_only=bool(form.person), is_root_optional=form.optional_root
        )
        link = await load_links().create(body, request.caller)
        asked = await new_person.allow(request, broker, name, form.sites)
        return make_redirect_response(site_lists.Outcome(name, asked=asked, link=link.link_id).url)

    async def show(request: HTTPRequest, broker: BrokerRequester) -> Content:
        link = await load_links().get(request.parameters["id"], request.caller)
        return {"link": link, **await _describe_access(request, broker, link)}

    async def close(request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        """Whoever may make links may close any. Return to the page that had the button."""
        link_id = request.parameters["id"]
        await load_links().end(link_id, request.caller.operator)
        if person := request.query.get("person"):
            return make_redirect_response(site_lists.Outcome(person).url)
        if request.query.get("from") == "code":
            return make_redirect_response(site_lists.Outcome("", link=link_id).url)
        return make_redirect_response("/phone")

    form = DashboardPageSpec(
        path="/phone",
        title="Add a phone",
        section="/people",
        template="phone.html",
        compose=show_form,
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
