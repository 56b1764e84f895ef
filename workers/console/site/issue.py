"""The dashboard page that issues a certificate or ACME credentials for a device or service.

For PEM files, the browser generates the key and sends only a CSR. For PKCS #12, the console
generates it, and the result page holds both the file and its password. The password protects only
the saved file: in transit, the key is as private as the connection, which is HTTPS or plain HTTP on
loopback. The downloads are part of the result page, which only `submissions` keeps, for a reload.
"""

import asyncio
import base64
from typing import Annotated, Literal, get_args

from msgspec import Meta
from msgspec.structs import replace

from broker.common.certfiles import certificate_formats as formats
from broker.common.certfiles.loader import load_pki_file
from broker.common.display import acme_client_configs
from broker.common.display.acme_client_configs import params
from broker.common.errors import (
    ConflictError,
    FileRejectedError,
    MalformedMessageError,
    MeshError,
    NotFoundError,
)
from broker.common.units import DAY_S
from broker.wire.base import Body, RedactedRepr
from broker.wire.certificates import guests
from broker.wire.certificates.acme import CreateGuestEABCredentials, GuestEABCredentials
from broker.wire.ids import Text
from workers.console.site.form_errors import blame
from workers.console.site.form_markup import KEY_MARKER
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import (
    BrokerRequester,
    Caller,
    HTTPRequest,
    StrQueryParameter,
    validate_request,
)

WAYS = {"key": "New key and certificate", "csr": "Sign a CSR", "acme": "ACME credentials"}
KEY_TYPES: tuple[guests.KeyType, ...] = get_args(guests.KeyType)


class IssueForm(RedactedRepr, Body, frozen=True):
    """The form that requests a guest's key and certificate, a signed CSR, or ACME credentials.

    `way` selects one of `WAYS`. Empty `names` or `days` keep a guest's current values.
    """

    way: Literal["key", "csr", "acme"] = "key"
    label: Text = ""
    names: tuple[Text, ...] = ()
    use: guests.GuestUse | None = None
    days: Annotated[int, Meta(ge=0, le=36_500)] = 0
    csr: str = ""
    key_type: guests.KeyType = "p256"
    format: Literal["pem", "p12"] = "pem"
    below: tuple[Text, ...] = ()
    client: Text = ""
    person: Text = ""


async def _build_issue_page_context(request: HTTPRequest, _broker: BrokerRequester) -> Content:
    if isinstance(request.body, IssueForm):
        form = request.body
        way: str = form.way
    else:
        form = IssueForm(
            label=request.query.get("label", ""),
            person=request.query.get("person", ""),
            use="client" if request.query.get("use") == "client" else "server",
            key_type=_find_nearest_key_type(request.query.get("key_type", "")),
            format="p12" if request.query.get("format") == "p12" else "pem",
        )
        way = request.query.get("way") or form.way
    if KEY_MARKER in form.csr:
        form = replace(form, csr="")
    return {"form": form, "way": way, "ways": WAYS, "clients": tuple(acme_client_configs.CLIENTS)}


def _find_nearest_key_type(previous: str) -> guests.KeyType:
    """A device's own CSR may have had a key of a size that the dashboard cannot generate."""
    same_family: guests.KeyType = "rsa2048" if previous.startswith("rsa") else "p256"
    return next((kind for kind in KEY_TYPES if kind == previous), same_family)


async def _issue(request: HTTPRequest, broker: BrokerRequester) -> Content:
    form = request.get_typed_body(IssueForm)
    caller = request.caller
    form = replace(form, label=form.label.lower())
    if not form.label:
        raise blame(
            "label",
            MalformedMessageError("the device needs a name", hint="enter one, such as printer"),
        )
    await _require_explicit_server_names(broker, form)
    if form.way == "acme":
        return await _create_acme_credentials(broker, form, caller)
    if form.way == "key" and form.format == "p12":
        return await _issue_pkcs12(broker, form, caller)
    csr = _read_csr(form)
    result = await _sign(broker, form, csr, caller)
    leaf, chain = formats.build_output_files("split", result.issued, None)
    (der,) = formats.build_output_files("der", result.issued, None)
    files = (
        _build_data_uri_download(
            f"{form.label}.pem", "Certificate and chain", leaf.content + chain.content
        ),
        _build_data_uri_download(f"{form.label}.crt", "Certificate only", leaf.content),
        _build_data_uri_download(f"{form.label}.chain.crt", "Chain only", chain.content),
        _build_data_uri_download(f"{form.label}.der", "Certificate only, DER", der.content),
    )
    return {"form": form, "result": result, "files": files, "password": "", "acme": None}


def _read_csr(form: IssueForm) -> bytes:
    if form.way == "key" and not form.csr:
        hint = "enable JavaScript, or choose PKCS #12"
        raise blame(
            "format", MalformedMessageError("the browser did not generate a key", hint=hint)
        )
    if KEY_MARKER in form.csr:
        hint = "paste only the CERTIFICATE REQUEST block"
        raise blame("csr", FileRejectedError("the text contains a private key", hint=hint))
    try:
        return load_pki_file(form.csr.encode(), "the CSR field").request()
    except MeshError as error:
        raise blame("csr", error) from None


async def _require_explicit_server_names(broker: BrokerRequester, form: IssueForm) -> None:
    """Raise `ConflictError` if the form lists no names for a new server certificate.

    The operator must enter them. The names in the CSR are only a suggestion.
    """
    if form.names or form.below or form.use == "client":
        return
    try:
        await broker.ask(validate_request(guests.GetGuest(form.label)), guests.GuestView)
    except NotFoundError:
        requested = formats.get_csr_names(_read_csr(form)) if form.way == "csr" else ()
        suggestion = f"; the CSR asks for {' '.join(requested)}" if requested else ""
        error = ConflictError(
            f"{form.label} needs at least one DNS name or IP address{suggestion}",
            hint="enter the names under which clients reach it",
        )
        raise blame("names", error) from None


async def _issue_pkcs12(broker: BrokerRequester, form: IssueForm, caller: Caller) -> Content:
    key = await asyncio.to_thread(formats.generate_key, form.key_type)
    result = await _sign(broker, form, formats.build_csr(key, form.label), caller)
    password = formats.generate_pkcs12_password()
    file = await asyncio.to_thread(
        formats.build_pkcs12, result.issued, key, form.label, password, modern=False
    )
    download = _build_data_uri_download(
        f"{form.label}.p12", "Key, certificate and chain", file.content
    )
    return {
        "form": form,
        "result": result,
        "files": (download,),
        "password": password,
        "acme": None,
    }


async def _sign(
    broker: BrokerRequester, form: IssueForm, csr: bytes, caller: Caller
) -> guests.GuestCertificateIssued:
    way = "made" if form.way == "key" else "csr"
    request = guests.IssueGuestCertificate(
        form.label,
        csr,
        form.names,
        form.use,
        form.days * DAY_S,
        way,
        caller.operator,
        own_guests_only=caller.lacks_admin_scope,
        person=form.person,
        file_format=_get_file_format(form),
    )
    return await broker.ask(validate_request(request), guests.GuestCertificateIssued)


def _get_file_format(form: IssueForm) -> guests.FileFormat:
    """Return the `--format` that writes the same files. With PEM, the key has its own file."""
    if form.way != "key":
        return ""
    return "p12" if form.format == "p12" else "split"


def _build_data_uri_download(name: str, description: str, content: bytes) -> dict[str, str]:
    media = "application/x-pkcs12" if name.endswith(".p12") else "application/octet-stream"
    uri = f"data:{media};base64,{base64.b64encode(content).decode()}"
    return {"name": name, "description": description, "uri": uri}


async def _create_acme_credentials(
    broker: BrokerRequester, form: IssueForm, caller: Caller
) -> Content:
    request = CreateGuestEABCredentials(
        form.label,
        form.names,
        caller.operator,
        form.below,
        own_guests_only=caller.lacks_admin_scope,
        person=form.person,
    )
    acme = await broker.ask(validate_request(request), GuestEABCredentials)
    setup = params.build_params(acme)
    address = setup.ca_address
    config = (
        acme_client_configs.render_client_config(form.client, setup)
        if form.client in acme_client_configs.CLIENTS
        else ""
    )
    return {"form": form, "acme": acme, "directory": address.directory_url, "config": config}


ISSUE = DashboardPageSpec(
    path="/issue",
    title="Issue a certificate",
    section="/guests",
    template="issue.html",
    compose=_build_issue_page_context,
    scope="invite",
    query=(
        StrQueryParameter(name="way", summary="Which form to show.", choices=tuple(WAYS)),
        StrQueryParameter(name="label", summary="The device to fill in."),
        StrQueryParameter(name="person", summary="The owner to fill in."),
        StrQueryParameter(name="use", summary="The use to select."),
        StrQueryParameter(name="key_type", summary="The key type to select the nearest of."),
        StrQueryParameter(name="format", summary="The file format to select the nearest of."),
    ),
)
ISSUED = replace(ISSUE, template="issued.html", compose=_issue, form=IssueForm, retry=ISSUE)
