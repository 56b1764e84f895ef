"""Follow the routes in Caddy's JSON, to learn which guard a request passes on its way."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from broker.common.proxy.caddy_template import VERDICT
from broker.common.proxy.configuration import Forwarder, Guard

_QUESTION = re.compile(r"/check(/caddy(/[^/]+)?)?\??")


def list_forwarders(routes: Iterable[dict[str, Any]], outer: Forwarder) -> list[Forwarder]:
    """Return one forwarder for each `reverse_proxy`. `outer` has the name and the guard so far."""
    found: list[Forwarder] = []
    _follow(routes, outer, found)
    return found


def _follow(
    routes: Iterable[dict[str, Any]], outer: Forwarder, found: list[Forwarder]
) -> Guard | None:
    """Add to `found`, and return the guard that every request has passed after these routes."""
    for route in routes:
        matchers = route.get("match", ())
        site = outer._replace(name=next(list_hosts(matchers), outer.name))
        if site.guard and any(VERDICT in json.dumps(matcher) for matcher in matchers):
            outer = outer._replace(guard=site.guard._replace(needs_proof=True))
        for handler in route.get("handle", ()):
            uri = handler.get("rewrite", {}).get("uri", "")
            dials = (upstream.get("dial", "") for upstream in handler.get("upstreams", ()))
            backends = tuple(backend for dial in dials for backend in _expand(dial))
            if "routes" in handler:
                site = site._replace(guard=_follow(handler["routes"], site, found))
            elif backends and _QUESTION.fullmatch(uri) and "X-Client-Cert" in json.dumps(handler):
                site = site._replace(guard=Guard(backends[0], uri, needs_proof=False))
            elif backends:
                found.append(site._replace(backends=backends))
        if not matchers:
            outer = outer._replace(guard=site.guard)
    return outer.guard


def _expand(dial: str) -> list[str]:
    """Return one backend for each port of a range."""
    address = re.sub(r"^tcp[46]?/", "", dial)
    if match := re.fullmatch(r"(.*):([0-9]{1,5})-([0-9]{1,5})", address):
        return [f"{match[1]}:{port}" for port in range(int(match[2]), int(match[3]) + 1)]
    return [address]


def list_hosts(value: object) -> Iterator[str]:
    """Yield the names in the host matchers, at any depth."""
    if isinstance(value, dict):
        if isinstance(hosts := value.get("host"), list):
            yield from (str(host).lower() for host in hosts)
        value = list(value.values())
    for item in value if isinstance(value, list) else ():
        yield from list_hosts(item)
