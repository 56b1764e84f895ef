"""Proxies whose programs only print a configuration, on a host that exists only as tables."""

import json
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace as replace_fields

from broker.common.deploy import container_lookup, containers
from broker.common.host import addresses, listeners
from broker.common.proxy import process, relay, site_records, templates
from broker.common.proxy.nginx import Nginx
from broker.common.proxy.site_records import SiteRecord
from broker.common.proxy.survey import Survey

SITE = templates.Site(
    label="wiki",
    names=("wiki.local",),
    backend="127.0.0.1:3000",
    networks=("10.0.0.0/8",),
    place="/etc/ssl/wiki",
    extras="/x",
)
FILE = Path("/etc/nginx/conf.d/zz-certmesh-wiki.conf")
MAIN = "events {}\nhttp {\n include conf.d/*.conf; # }\n include sites-enabled/*;\n}\n"
GUARDED = SiteRecord(
    "wiki", "/home", "", "nginx", str(FILE), "/p", SITE.names, SITE.backend, check="c:1"
)


def make_proxy(kind, output, files=None, taken=()):
    """Return a proxy on the host whose program prints `output`."""
    proxy = SimpleNamespace(
        kind=kind,
        title=kind,
        container=None,
        engine="",
        has_own_network=False,
        reload_hint="reload",
        find_public_port=lambda: 443,
        program=SimpleNamespace(pid="self"),
        reload_command=[kind, "reload", "--force", "--config", "/etc/caddy/Caddyfile"],
        run=lambda *_: output,
        read=lambda path: (files or {}).get(str(path), ""),
        translate=str,
        locate=Path,
        read_environment=dict,
        find_newest_start=lambda: 0,
        map_in_network=lambda _, items: [json.loads(output) for _ in items],
        is_port_taken=lambda port: port in taken,
    )
    proxy.look_up_in_hosts = lambda name: process.Proxy.look_up_in_hosts(proxy, name)
    return proxy


def load_nginx(site, path="conf.d/old.conf", **more):
    files = {"nginx.conf": MAIN, path: site}
    dump = "".join(f"# configuration file /etc/nginx/{k}:\n{v}\n" for k, v in files.items())
    return Nginx(make_proxy("nginx", dump, **more))


def make_container(name, *ports, status="running", network="web", gateway="172.17.0.1"):
    """Each of `ports` is ADDRESS:PORT:INNER. Any container but the proxy has the alias `app`."""
    bindings = {}
    for address, port, inner in (one.split(":") for one in ports):
        bindings.setdefault(f"{inner}/tcp", []).append(containers.Binding(address, port))
    attachment = containers.Attachment(gateway, "172.17.0.2", [] if name == "proxy" else ["app"])
    settings = containers.Network(bindings, {network: attachment})
    return containers.Container(
        name, f"/{name}", containers.State(status), network_settings=settings
    )


class FakeHost:
    """192.168.1.5, with Docker's bridge. `nas` is another machine."""

    def __init__(self, monkeypatch, directory):
        self.listeners, self.containers = {}, []
        own = {"127.0.0.1", "::1", "192.168.1.5", "172.17.0.1"}
        for module, name, value in (
            (site_records, "DIRECTORY", directory / "records"),
            (site_records, "LOCK_FILE", directory / "lock"),
            (site_records.os, "chown", lambda *_, **__: None),
            (process, "find", lambda *_: None),
            (relay, "find", lambda *_: None),
            (listeners, "list_by_port", lambda *_: self.listeners),
            (container_lookup, "list_all", lambda _: [("docker", one) for one in self.containers]),
            (addresses, "is_local_address", own.__contains__),
            (addresses, "list_internal_networks", lambda: ["172.17.0.0/16"]),
            (addresses, "resolve_name", lambda name: {"192.168.1.9"} if name == "nas" else set()),
        ):
            monkeypatch.setattr(module, name, value)

    def record(self, **fields):
        site_records.save(replace_fields(GUARDED, **{"file": __file__, "text": "x"} | fields))

    def survey(self, current):
        return Survey(current)
