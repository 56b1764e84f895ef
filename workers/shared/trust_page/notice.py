"""The page that a visitor's browser gets instead of an error. It needs no template engine."""

from aiohttp import web

from workers.shared.httpserver.connection import make_response_with_default_headers
from workers.shared.httpserver.problem import HTTPError
from workers.shared.trust_page.headers import HTML_HEADERS, HTML_TYPE

_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{heading}</title>
<link rel="icon" href="data:,">
<main style="margin: auto; padding: .5rem; max-width: 44rem; font: 1rem/1.5 system-ui, sans-serif">
<h1 style="font-size: 1.45rem">{heading}</h1>
<p>{advice}</p>
</main>
</html>
"""


def render_notice(error: HTTPError, request_id: str, heading: str, advice: str) -> web.Response:
    """`heading` and `advice` are markup, so they must not quote the request or the error."""
    body = _PAGE.format(heading=heading, advice=advice).encode()
    response = make_response_with_default_headers(body, error.status, HTML_TYPE, request_id)
    response.headers.update({**HTML_HEADERS, **error.headers})
    if error.close:
        response.force_close()
    return response
