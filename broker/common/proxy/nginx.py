"""Fit a site into nginx's configuration, so that it takes no client from another site."""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import override

from broker.common import path_checks
from broker.common.deploy import backend
from broker.common.errors import ConflictError
from broker.common.proxy import nginx_guard, nginx_own_lines, nginx_syntax, obstacles, site_records
from broker.common.proxy.configuration import Configuration, Forwarder, Route
from broker.common.proxy.nginx_syntax import Listen
from broker.common.proxy.nginx_template import NginxTemplate, list_companions, read_endpoints
from broker.common.proxy.obstacles import Obstacle
from broker.common.proxy.process import Proxy, ProxyError
from broker.common.proxy.site_records import Trial
from broker.common.proxy.templates import HTTP_PORT, HTTPS_PORT, Site, read_names
from broker.common.settings.advertised_addresses import join_host_port
from broker.common.settings.validation import is_loopback
from broker.wire.hostname import is_dns_name, is_ip_address

PREFIX = "zz-certmesh-"
"""nginx reads a directory in order, and makes the first site on a port its default."""
EXTRA_LETTERS_MAX = 16
BUCKET_SIZE_DEFAULT = 64
_OWN_FILE = re.compile(rf"z*{PREFIX}")
_BUCKET_SIZE = "server_names_hash_bucket_size"
SITE_DIRECTORIES = ("sites-enabled", "conf.d", "http.d", "vhosts.d")
DNS_PORT = 53
SLACK_S = 2
"""The clock is read in whole seconds."""
_REAL_IP = re.compile(r"(?m)^\s*set_real_ip_from\s")


class Nginx(Configuration):
    include_place = "the http block of its nginx.conf"

    def __init__(self, proxy: Proxy) -> None:
        super().__init__(proxy)
        self._options = proxy.reload_command[3:]
        self.files = nginx_syntax.split_dump(proxy.run("-T", *self._options))
        self.main = Path(next(iter(self.files)))
        self.layout = nginx_syntax.parse(self.files)

    @staticmethod
    @override
    def describe_reload_cost() -> str:
        return ""

    @override
    def choose_file(self, label: str) -> Path:
        name = f"{PREFIX}{label}.conf"
        if self.proxy.container:
            return self.proxy.shared_directory / "sites" / name
        for pattern in reversed(self.layout.includes):
            file = Path(pattern).with_name(name)
            is_read = nginx_syntax.matches(pattern, str(file)) and path_checks.is_dir(file.parent)
            if is_read and file.parent.name in SITE_DIRECTORIES:
                return self._sort_last(file, pattern)
        raise ConflictError(
            f"{self.main} includes no directory of sites; nothing was changed",
            hint=f"create {self.main.parent}/conf.d, and end the http block with: "
            "include conf.d/*.conf;",
        )

    def _sort_last(self, file: Path, pattern: str) -> Path:
        """Put as many z before a new file's name as it takes to follow the user's files."""
        longer = (file.with_name("z" * count + file.name) for count in range(EXTRA_LETTERS_MAX))
        choices = [one for one in longer if nginx_syntax.matches(pattern, str(one))]
        others = (one for one in self.files if not _OWN_FILE.match(one.rpartition("/")[2]))
        last = max((one for one in others if nginx_syntax.matches(pattern, one)), default="")
        existing = (one for one in choices if path_checks.exists(one))
        return next(existing, None) or next((one for one in choices if str(one) > last), file)

    @override
    def find_missing_include(self) -> str:
        shared = self.proxy.shared_directory
        sites = f"{self.proxy.translate(shared) or shared}/sites"
        is_read = (nginx_syntax.matches(p, f"{sites}/{PREFIX}.conf") for p in self.layout.includes)
        return "" if any(is_read) else f"include {sites}/*.conf;"

    @override
    def list_routes(self) -> set[Route]:
        layout = self.layout
        return {
            Route(name, port, any("ssl" in one.options for one in layout.list_listens(port)))
            for server in layout.servers
            for port in {listen.port for listen in server.listens} - {0}
            for name in ("", *map(_choose_example, server.names))
        }

    @override
    def list_forwarders(self) -> Iterator[Forwarder]:
        for server in (*self.layout.servers, *self.layout.streams):
            named = (name for name in server.names if name not in {"", "_"})
            yield Forwarder(
                next(named, f"the server without a name in {server.file}"),
                tuple(self.layout.list_backends(server)),
                nginx_guard.read(server),
                is_local=all(_is_local(one.endpoint) for one in server.listens),
                ports=tuple(sorted({one.port for one in server.listens} - {0})),
            )

    @override
    def require_harmless_guard(self, names: Collection[str], port: int) -> None:
        """Accept any, because nginx asks for a certificate only for the site's own names."""

    @override
    def has_unloaded_change(self) -> bool:
        """A reload starts new workers. A deleted file leaves its time on the directory."""
        loaded_at = self.proxy.find_newest_start() + SLACK_S
        files = [Path(file) for file in self.files]
        directories = {Path(pattern).parent for pattern in self.layout.includes if "*" in pattern}
        return any(self._find_change_time(path) > loaded_at for path in (*files, *directories))

    def _find_change_time(self, path: Path) -> float:
        try:
            return self.proxy.locate(path).stat().st_mtime
        except OSError:
            return 0

    @override
    def mentions(self, text: str) -> bool:
        return text in self.layout.flattened

    @override
    def require_safe_reload(self) -> None:
        """Accept any state, because nginx does not tell which configuration it has loaded."""

    @override
    def plan(self, site: Site, file: Path, own_names: tuple[str, ...]) -> Trial:
        seen = self.translate(file)
        new_names = set(site.names) - set(own_names if seen in self.files else ())
        found = [*self._iter_taken_names(sorted(new_names), seen), *self._iter_port_obstacles()]
        extras = self.main.parent / "certmesh.d"
        if self.proxy.container:
            extras = Path(seen).parent
        resolved, resolvers = self._resolve(site.backend, found)
        pattern = f"{extras}/{site.label}.d/*.conf"
        site = replace(
            site,
            backend=resolved,
            extras=pattern,
            own_directives=frozenset(nginx_own_lines.read(self.proxy.locate, pattern, self.files)),
            host_addresses=self._list_host_addresses(),
            https=self._https_endpoints,
            http=self._http_endpoints,
            resolvers=tuple(resolvers),
            replaces_address=self.replaces_address,
        )
        text = NginxTemplate().render(site)
        displaced = self._list_displaced(seen, text)
        if any(listen.port == HTTP_PORT for listen, _ in displaced):
            text = NginxTemplate().render(replace(site, http=None))
        found += _describe_displaced([one for one in displaced if one[0].port == HTTPS_PORT])
        if found and _choose_bucket_size(site.names) > self._bucket_size:
            found.append(self._describe_long_name(site.names, self._bucket_size))
        obstacles.require_none(found)
        return Trial(text)

    @cached_property
    def replaces_address(self) -> bool:
        return bool(_REAL_IP.search(self.layout.flattened))

    def _iter_taken_names(self, names: Collection[str], own_file: str) -> Iterator[Obstacle]:
        title = self.proxy.title
        for server in self.layout.servers:
            for name, pattern in product(names, server.names):
                if server.file != own_file and nginx_syntax.covers(pattern, name):
                    yield obstacles.describe_taken_name(title, name, pattern, server.file)

    def _iter_port_obstacles(self) -> Iterator[Obstacle]:
        yield from self._iter_taken_ports(HTTPS_PORT)
        listens = self.layout.list_listens(HTTPS_PORT)
        endpoints = {one.endpoint for one in listens}
        secure = {one.endpoint for one in listens if "ssl" in one.options}
        relayed = {one.endpoint for one in listens if "proxy_protocol" in one.options}
        streamed = {one.port for stream in self.layout.streams for one in stream.listens}
        if endpoints - secure or relayed or HTTPS_PORT in streamed:
            yield Obstacle(
                f"{self.proxy.title} uses port 443 for something other than plain HTTPS, which a "
                "site would disturb",
                obstacles.BY_HAND,
            )

    def _list_displaced(self, seen: str, text: str) -> list[tuple[Listen, str]]:
        if read_endpoints(text) == read_endpoints(self.files.get(seen, "")):
            return []
        return list(_iter_displaced(self.layout, nginx_syntax.parse(self.files | {seen: text})))

    @property
    def _bucket_size(self) -> int:
        """The usual default is a line of the CPU's cache, so only nginx knows it for certain."""
        given = re.search(rf"(?m)^\s*{_BUCKET_SIZE}\s+([0-9]+)", self.layout.flattened)
        return max(int(given[1]) if given else 0, BUCKET_SIZE_DEFAULT)

    def _describe_long_name(self, names: Collection[str], size: int) -> Obstacle:
        line = f"{_BUCKET_SIZE} {max(_choose_bucket_size(names), 2 * size)};"
        return Obstacle(
            f"{self.proxy.title} needs more room for the name {max(names, key=len)}",
            f"put this line in the http block of {self.main}, in place of any like it: {line}",
        )

    @override
    def iter_remarks(self, text: str) -> Iterator[str]:
        if rule := next(iter(self.layout.http.select("deny")), None):
            yield (
                f"The allow and deny rules in {rule.file} will not apply to this site; to limit "
                "it as they do, use --network."
            )
        offers = filter(nginx_guard.offers_http3, self.layout.http.select("add_header"))
        if offer := next(offers, None):
            yield (
                f"The Alt-Svc header in {offer.file} will offer HTTP/3, where another site answers "
                "in this one's place; move that line into the server blocks that have HTTP/3."
            )
        if self._http_endpoints and read_endpoints(text).isdisjoint(self._http_endpoints):
            yield (
                "The site does not redirect from http://, because nginx would make it the default "
                "on port 80 in place of yours, which lacks default_server."
            )

    @override
    def rehearse(self, texts: Mapping[Path, str]) -> None:
        every = dict(texts)
        for file, text in texts.items():
            every |= list_companions(file, text)
        seen = {self.translate(file): text for file, text in every.items()}
        changed = nginx_syntax.parse(self.files | seen)
        try:
            self._test_copy(
                self.main, changed.flattened, self.layout.flattened, "-t", *self._options, "-c"
            )
        except ProxyError as error:
            names = [name for text in texts.values() for name in read_names(text)]
            if names and (size := re.search(rf"{_BUCKET_SIZE}: ([0-9]+)", error.detail)):
                obstacle = self._describe_long_name(names, int(size[1]))
                raise obstacles.build_error([obstacle]) from None
            raise

    def translate(self, file: Path) -> str:
        return f"{self.proxy.translate(file.parent)}/{file.name}"

    @cached_property
    def _http_endpoints(self) -> tuple[str, ...]:
        return tuple(list_endpoints(self.layout, HTTP_PORT))

    @cached_property
    def _https_endpoints(self) -> tuple[str, ...]:
        """Copy the endpoints in use. nginx cannot add a wildcard beside an address by a reload."""
        has_ipv6 = any(one.startswith("[::]:") for one in self._http_endpoints)
        first = ["443", *(["[::]:443"] if has_ipv6 else [])]
        return tuple(list_endpoints(self.layout, HTTPS_PORT) or first)

    def _resolve(self, text: str, found: list[Obstacle]) -> tuple[str, list[str]]:
        """Return the backend, and the DNS servers for its name. Those do not know /etc/hosts."""
        given = backend.parse(text)
        host = given.host
        if given.socket or is_ip_address(host):
            return text, []
        known = self.proxy.look_up_in_hosts(host)
        if usable := sorted(filter(_is_plain_address, known), key=lambda one: ":" in one):
            return str(given._replace(host=usable[0])), []
        servers = re.findall(r"(?m)^nameserver\s+(\S+)", self.proxy.read("/etc/resolv.conf"))
        resolvers = [join_host_port(one, DNS_PORT) for one in servers if _is_plain_address(one)]
        if not resolvers or host.endswith(".local"):
            detail = f"{self.proxy.title} has no DNS server that knows {host}"
            hint = f"give its address instead: --backend {given._replace(host='ADDRESS')}"
            found.append(Obstacle(detail, hint))
        return text, resolvers


def list_endpoints(layout: nginx_syntax.Layout, port: int) -> list[str]:
    """Return where a site has to listen on a port.

    nginx gives a connection only to the sites that name its address, if any does. A site therefore
    needs each address that the user's sites name, and must name no other.
    """
    own = {Path(record.file).name for record in site_records.list_all() if record.text}
    servers = [server for server in layout.servers if Path(server.file).name not in own]
    users = {one.endpoint for one in layout._replace(servers=servers).list_listens(port)}
    listens = layout.list_listens(port)
    other = {"proxy_protocol", "ssl"} if port == HTTP_PORT else set()
    usable = {one.endpoint for one in listens}
    usable -= {one.endpoint for one in listens if other & set(one.options)}
    return sorted(one for one in usable if one in users or not (users and has_address(one)))


def has_address(endpoint: str) -> bool:
    return not endpoint.removeprefix("[::]:").isdecimal()


def require_same_defaults(layout: nginx_syntax.Layout, changed: nginx_syntax.Layout) -> None:
    obstacles.require_none(_describe_displaced(list(_iter_displaced(layout, changed))))


def _iter_displaced(
    layout: nginx_syntax.Layout, changed: nginx_syntax.Layout
) -> Iterator[tuple[Listen, str]]:
    """Yield each socket at which a site of the user's would not stay the default, with its file."""
    for port in (HTTPS_PORT, HTTP_PORT):
        for endpoint in dict.fromkeys(one.endpoint for one in layout.list_listens(port)):
            before = layout.find_default(endpoint)
            if before is None or _OWN_FILE.match(Path(before.file).name):
                continue
            if changed.find_default(endpoint) != before:
                yield Listen(endpoint, port), before.file


def _describe_displaced(displaced: Collection[tuple[Listen, str]]) -> list[Obstacle]:
    lines: dict[str, list[str]] = {}
    for listen, file in displaced:
        lines.setdefault(file, []).append(f"listen {listen.endpoint}")
    return [
        Obstacle(
            f"nginx would read the new site before {file}, and give it the clients that use an "
            "address or another name",
            f"in that file, add default_server to the first {' and the first '.join(listens)}",
        )
        for file, listens in lines.items()
    ]


def _choose_bucket_size(names: Collection[str]) -> int:
    """A bucket holds a name, its length in two bytes, and two pointers."""
    needed = max(map(len, names)) + 2 + 2 * 8
    return 1 << (needed - 1).bit_length()


def _is_local(endpoint: str) -> bool:
    host = endpoint.rpartition(":")[0].strip("[]")
    return not endpoint or bool(host and is_loopback(host))


def _is_plain_address(text: str) -> bool:
    return is_ip_address(text) and "%" not in text


def _choose_example(server_name: str) -> str:
    """Return a name that an argument of `server_name` stands for, or ""."""
    name = server_name.lower().replace("*", "certmesh-check").removeprefix(".")
    return name if is_dns_name(name) else ""
