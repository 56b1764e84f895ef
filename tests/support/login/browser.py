"""Stands in for a person with a browser: opens a URL and submits every form that follows.

Usage: python browser.py URL. `LOGIN_AS` is the user name, and `SSL_CERT_FILE` the trusted root.
"""

import os
import sys
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

FORMS_MAX = 8


class FirstForm(HTMLParser):
    def __init__(self, page: str) -> None:
        super().__init__()
        self.actions: list[str] = []
        self.fields: dict[str, str] = {}
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        if tag == "form":
            self.actions.append(values.get("action", ""))
        elif (
            tag == "input" and len(self.actions) == 1 and values.get("name") not in {None, "cancel"}
        ):
            is_typed = values["name"] in {"login", "username", "password"}
            self.fields[values["name"]] = (
                os.environ["LOGIN_AS"] if is_typed else values.get("value", "")
            )


def visit(url: str) -> None:
    opener, body = build_opener(ProxyHandler({}), HTTPCookieProcessor()), None
    for _ in range(FORMS_MAX):
        with opener.open(url, body, timeout=60) as response:
            form = FirstForm(response.read().decode())
        if not form.actions:
            return
        url, body = urljoin(response.url, form.actions[0]), urlencode(form.fields).encode()
    sys.exit(f"the provider still shows a form at {url}")


if __name__ == "__main__":
    visit(sys.argv[1])
