"""Types for declaring a dashboard page."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from broker.common import folding
from broker.wire.base import Body
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Parameter,
    RouteScope,
    StrQueryParameter,
)


class NonJSONReplyPlaceholder(Body, frozen=True):
    """Placeholder reply type for routes that do not return JSON."""


class EmptyForm(Body, frozen=True):
    """A button, with which a browser can choose nothing."""


Content = Mapping[str, Any]
Compose = Callable[[HTTPRequest, BrokerRequester], Awaitable[Content | HTTPResponse]]
SEARCH = StrQueryParameter(name="q", summary="Only the rows that contain each of these words.")


def matches_search(request: HTTPRequest, *cells: str) -> bool:
    return folding.matches(request.query.get(SEARCH.name, ""), *cells)


class DashboardPageSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of a dashboard page.

    Attributes:
        path: The URL path.
        title: The page title, also used in the navigation bar.
        template: The Jinja template's file name.
        compose: Fetches the template's variables, or returns a redirect.
        scope: The scope that a session needs.
        query: The accepted query parameters.
        section: The page that the navigation highlights, if `path` does not start with it.
        roster: Whether the page needs mesh-wide data, which only key holders have. Other nodes show
            a pointer to the primary instead.
        feature: What must be turned on for the navigation to list the page.
        form: If set, the page is the result of posting this form.
        retry: The page with that form, if it needs the decoded form to show an error. By default,
            an error is shown on the page from which the form was posted.
    """

    path: str
    title: str
    template: str
    compose: Compose
    scope: RouteScope = "read"
    query: tuple[Parameter, ...] = ()
    section: str = ""
    roster: bool = True
    feature: str = ""
    form: type[Body] | None = None
    retry: "DashboardPageSpec | None" = None
