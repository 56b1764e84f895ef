"""Build a valid request for any route from its declared body type.

A new route needs an entry in `BODIES` only if the generated sample is invalid or harmful.
"""

from typing import Any
from urllib.parse import urlencode

import msgspec

from tests.support.sample_messages import make_sample_message
from workers.shared.httpserver.routes import Route

PATH_VALUES = {
    "{host}": "nobody",
    "{target}": "x",
    "{id}": "beef",
    "{name}": "x",
    "{serial}": "beef",
}
"""These values match no existing object, so an authorized request changes nothing."""

BODIES: dict[str, Any] = {
    "POST /v1/ca/root-key/passphrase": {"kit": "not the kit", "erase": True},
    "POST /v1/ca/slots": {"slot_kind": "credential", "passphrase": "not the passphrase"},
    "POST /v1/ca/unlock-code": {"code": "123456"},
    "POST /v1/enrollment/totp/confirm": {"code": "123456"},
    "POST /v1/invites": {"host": "guest"},
    "POST /v1/dashboard/grants/{name}": {},
    "POST /v1/owners": {"access_kind": "device", "name": "nobody", "person": "anna"},
    "POST /v1/backups": {},
    "POST /v1/reporters": {"mode": "auto"},
    "POST /v1/backups/copies": {"mode": "auto"},
    "PUT /v1/login/config": {
        "issuer": "not a URL",
        "client_id": "x",
        "groups": [{"name": "ops", "role": "admins"}],
    },
    "POST /people/{name}/block": {"reason": "left"},
    "POST /v1/people/{name}/block": {},
    "POST /v1/people/{name}/revoke": {},
    "POST /people/{name}": {},
    "POST /people/{name}/confirm": {"device": "nobody"},
    "POST /people/{name}/sites": {},
    "POST /v1/people/{name}/sites": {},
    "POST /v1/lists/compare": {"lists": []},
    "POST /v1/holders/find": {"names": []},
    "POST /people/{name}/unblock": {},
    "POST /v1/people/{name}/unblock": {},
    "POST /v1/ssh/revoke-ca": {},
    "POST /v1/ssh/revoke": {"label": "nobody"},
    "PUT /v1/ca/policy": {"patch": {}},
    "POST /invites": {"host": "guest"},
    "POST /issue": {"way": "acme", "label": "gadget", "names": "gadget.home.internal"},
    "POST /guests/{name}/revoke": {"reason": "lost"},
    "POST /v1/guests/{name}/revoke": {"reason": "lost"},
    "POST /certificates/{serial}/revoke": {"reason": "lost"},
    "POST /v1/certificates/{serial}/revoke": {"reason": "lost"},
    "POST /members/{host}": {"names": "wiki.home.internal"},
    "POST /guests/{name}": {"person": "nobody"},
    "POST /members/{host}/owner": {"person": "nobody"},
    "POST /phone": {"label": "phone", "person": "nobody"},
    "POST /v1/links": {"label": "-"},
    "POST /access/end": {"reason": "left"},
    "POST /continuity": {"host": "nobody"},
    "POST /settings/policy": {"leaf_lifetime": "30d"},
}


def format_route_label(route: Route) -> str:
    """Return a route's label in the permission tables."""
    return f"{route.method} {route.path}"


def fill_sample_path_parameters(path: str) -> str:
    """Replace the path parameters with sample values."""
    for parameter, value in PATH_VALUES.items():
        path = path.replace(parameter, value)
    assert "{" not in path, f"add a sample value for the parameter in {path}"
    return path


def make_sample_request_body(route: Route) -> Any:
    """Return a sample request body, with `dry_run` turned off."""
    if route.body is None:
        return None
    known = BODIES.get(format_route_label(route))
    if known is not None:
        return known
    fields = msgspec.json.decode(msgspec.json.encode(make_sample_message(route.body)))
    return {**fields, "dry_run": False} if "dry_run" in fields else fields


def make_sample_form_data(route: Route) -> bytes:
    """Return the sample body as URL-encoded form data."""
    fields = {
        name: str(value).lower() for name, value in (make_sample_request_body(route) or {}).items()
    }
    return urlencode(fields).encode()
