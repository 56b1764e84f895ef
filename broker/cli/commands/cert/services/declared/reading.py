"""Read a sites file into entries, or report all its faults."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click

from broker.cli.commands.cert.services import certs, description, source
from broker.cli.commands.cert.services.declared import faults, keys, permissions, statements
from broker.cli.commands.cert.services.declared.faults import Fault
from broker.cli.commands.cert.services.declared.statements import Node
from broker.cli.commands.cert.services.sites import options as site_options
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.context import CLIContext
from broker.common.deploy.options import HTTPS_BACKEND, NOBODY, OPTIONS
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import FileRejectedError
from broker.common.text import EncodingError, decode_text
from broker.wire.certificates.deployments import DEPLOYMENTS_MAX
from broker.wire.hosts.replacement import EVERYONE
from broker.wire.revocation.site_lists import LABEL_LENGTH_MAX

DEFAULTS = "defaults"
REQUIRED_KEYS = {
    Kind.SITE: {
        "backend": "backend = 3000",
        "allow": f'allow = ["anna"], allow = [] for nobody yet, or allow = ["{EVERYONE}"]',
    },
    Kind.GUARD: {
        "name": 'name = "photos.example.org"',
        "backend": "backend = 3000",
        "allow": 'allow = ["anna"], or allow = [] for nobody yet',
    },
    Kind.SERVICE: {},
}
"""Each with an example."""
_ALTERNATIVES = ({"name", "domain"}, {"reload", "restart"}, {"backend-ca", "backend-unverified"})
_HTTPS_KEYS = frozenset(option.key for option in OPTIONS if option.needs is HTTPS_BACKEND)

type Check = Callable[[Sequence[Entry]], Iterable[tuple[str, str]]]
"""Finds further faults, each as a location and a text."""


def read(ctx: CLIContext, path: Path, check: Check | None = None) -> tuple[Entry, ...]:
    """Return a file's entries.

    `check` also gets the valid parts of faulty entries, so that one run shows everything.

    Raises:
        FileRejectedError: The file is unreadable or faulty, or the node can change it.
    """
    return parse(permissions.read_bytes(path, permissions.list_node_users(ctx)), path, check)


def parse(content: bytes, path: Path, check: Check | None = None) -> tuple[Entry, ...]:
    """Like `read`, for the content of the file at `path`."""
    try:
        text = decode_text(content)
    except EncodingError as error:
        detail, _, hint = str(error).partition("; ")
        raise FileRejectedError(f"{path}: {detail}", hint=hint) from None
    tables, found = statements.parse(text, path)
    reader = _Reader(path.absolute().parent, found)
    entries = tuple(reader.read_entries(tables))
    found += _find_repeats(entries)
    if check:
        found += (Fault(*fault) for fault in check(entries))
    if found:
        raise faults.build_error(path, found)
    return entries


@dataclass
class _Reader:
    directory: Path
    found: list[Fault]
    defaults: dict[str, Node] = field(default_factory=dict)

    def report(self, node: Node, text: str) -> None:
        self.found.append(Fault(node.location, text))

    def read_entries(self, tables: dict[str, Node]) -> Iterator[Entry]:
        if DEFAULTS in tables:
            self.defaults = self._read_defaults(tables[DEFAULTS])
        services = list(self._list_services(tables))
        if len(services) > DEPLOYMENTS_MAX:
            self.report(
                services[DEPLOYMENTS_MAX][2],
                f"a host can report {DEPLOYMENTS_MAX} services, and this file has "
                f"{len(services)}; move some to another host",
            )
        for kind, label, node in services[:DEPLOYMENTS_MAX]:
            try:
                certs.check_label(label)
            except click.UsageError as error:
                self.report(node, error.message.replace("SERVICE", "a service's name")[:400])
            else:
                yield self._read_entry(kind, label, node)

    def _list_services(self, tables: dict[str, Node]) -> Iterator[tuple[Kind, str, Node]]:
        for name, table in tables.items():
            if name == DEFAULTS or table.value is None:
                continue
            if name not in Kind or not isinstance(table.value, dict):
                self.report(table, _explain_top_level(name, table))
                continue
            for label, node in table.value.items():
                if not isinstance(node.value, dict):
                    self.report(node, f"put {label[:80]} in a table such as [{name}.wiki]")
                elif dotted := _join_dotted_label(label, node):
                    self.report(node, f'a name with dots needs quotes: [{name}."{dotted}"]')
                else:
                    yield Kind(name), label, node

    def _read_defaults(self, table: Node) -> dict[str, Node]:
        """Return the defaults. An invalid one is reported here, and not again for each entry."""
        if not isinstance(table.value, dict):
            self.report(table, f"write [{DEFAULTS}] on a line of its own")
            return {}
        known = keys.list_defaults()
        nodes = self._select_known(table, None)
        return {
            name: nodes[name] for name in self._convert(nodes, known) if name not in keys.OWN_KEYS
        }

    def _select_known(self, table: Node, kind: Kind | None) -> dict[str, Node]:
        known = keys.list_for(kind) if kind else keys.list_defaults()
        nodes = {}
        for name, node in table.value.items():
            if name in known:
                nodes[name] = node
                continue
            self.report(node, keys.explain_unknown(name, kind))
            if meant := faults.suggest(name, known):  # which then is not missing, too
                nodes.setdefault(meant, Node(node.location, None))
        for pair in _ALTERNATIVES:
            if len(both := [name for name in nodes if name in pair and nodes[name].value]) > 1:
                self.report(nodes.pop(both[1]), f"give either {both[0]} or {both[1]}, not both")
        return nodes

    def _convert(self, nodes: dict[str, Node], known: dict[str, keys.Key]) -> dict[str, Any]:
        values = {}
        for name, node in nodes.items():
            if node.value is None:
                continue
            try:
                value = known[name].convert(node.value, self.directory)
            except click.UsageError as error:
                self.report(node, f"{name}: {keys.reword(error).removeprefix(f'{name}: ')}")
            else:
                if value is not None:
                    values[name] = value
        return values

    def _read_entry(self, kind: Kind, label: str, table: Node) -> Entry:
        known = keys.list_for(kind)
        nodes = self._select_known(table, kind)
        values = self._convert(nodes, known)
        for name, example in REQUIRED_KEYS[kind].items():
            if name not in nodes or (name not in values and nodes[name].value in ("", [])):
                self.report(table, f"{label} lacks {name}; add a line such as {example}")
        inherited = {
            name: node
            for name, node in self.defaults.items()
            if name in known and self._inherits(name, nodes, values)
        }
        is_complete = all(name in values for name in REQUIRED_KEYS[kind])
        values = self._convert(inherited, known) | values
        locations = {name: node.location for name, node in (inherited | nodes).items()}
        names = values.pop("name", ())
        if domains := values.pop("domain", ()):
            names = tuple(f"{label}.{domain}" for domain in domains)
            locations["name"] = locations["domain"]
        entry = Entry(
            kind=kind,
            label=label,
            names=names,
            options={str(known[name].parameter.name): value for name, value in values.items()},
            locations=locations | {"": table.location},
        )
        if is_complete:
            self.found += _check_entry(entry, values)
        return entry

    def _inherits(self, name: str, own: dict[str, Node], values: dict[str, Any]) -> bool:
        """Return whether an entry takes a default, given its own keys and their valid values."""
        if name in own or any(name in pair and pair & values.keys() for pair in _ALTERNATIVES):
            return False
        has_source = "from" in (values if "from" in own else self.defaults)
        if name in _HTTPS_KEYS:
            return bool(values.get("backend", "").startswith("https://"))
        if name == "backend-exposed":
            return values.get("allow") != (EVERYONE,)
        if name in {"from-key", "from-ca"}:
            return has_source and "from" not in own
        return not (has_source and f"--{name}" in source.CA_OPTIONS)


def _explain_top_level(name: str, node: Node) -> str:
    tables = (DEFAULTS, *Kind)
    if not isinstance(node.value, dict):
        return f"put {name[:80]} below [{DEFAULTS}], or in a table such as [sites.wiki]"
    meant = faults.suggest(name, tables) or f"sites.{name[:80]}"
    return f"[{name[:80]}] is unknown; did you mean [{meant}]?"


def _join_dotted_label(label: str, node: Node) -> str:
    """Return `a.b` if the table was written as `[sites.a.b]`, and otherwise ""."""
    parts = [label]
    while len(node.value) == 1:
        ((key, node),) = node.value.items()
        if not isinstance(node.value, dict):
            break
        parts.append(key)
    return ".".join(parts)[:300] if len(parts) > 1 else ""


def _check_entry(entry: Entry, values: dict[str, Any]) -> Iterator[Fault]:
    """Check the keys against each other, as far as that does not depend on the host."""
    options = entry.options
    site = {
        name: options[name]
        for name in ("backend", "allow", "backend_ca", "is_backend_unverified", "is_exposed")
        if name in options
    }
    files = {name: value for name, value in options.items() if name.startswith("source")}
    start = ServiceDescription.start(entry.label)
    checks: list[tuple[str, Callable[[], object]]] = [
        ("backend", lambda: description.finish(description.set_options(start, site), site)),
        ("", lambda: description.set_options(start, files)),
    ]
    if "from" in values:
        checks.append(("", lambda: source.require_no_ca_options({f"--{key}" for key in values})))
    if entry.kind is not Kind.SERVICE:
        checks.append(("name", lambda: site_options.require_plain_names(entry.names)))
    for key, check in checks:
        try:
            check()
        except click.UsageError as error:
            yield Fault(entry.locate(key), f"{entry.label}: {keys.reword(error)}")
    is_open = options.get("allow") == (EVERYONE,)
    if entry.kind is Kind.GUARD and is_open:
        text = f"a guard admits only those on its list; give names, or {NOBODY}"
        yield Fault(entry.locate("allow"), text)
    if "allow" in options and not is_open and len(entry.label) > LABEL_LENGTH_MAX:
        text = f"a site with a list has a label of at most {LABEL_LENGTH_MAX} characters"
        yield Fault(entry.locate(), text)


def _find_repeats(entries: Sequence[Entry]) -> Iterator[Fault]:
    """A plain service may share a name, as when it has the certificate of a guarded site."""
    labels: dict[str, Entry] = {}
    names: dict[str, Entry] = {}
    places: dict[str, Entry] = {}
    for entry in entries:
        if (first := labels.setdefault(entry.label, entry)) is not entry:
            yield Fault(entry.locate(), f"{entry.label} is already at {first.locate()}; rename one")
            continue
        for name in entry.names if entry.kind is not Kind.SERVICE else ():
            if (first := names.setdefault(name, entry)) is not entry:
                text = f"{name} is already a name of {first.label}, at {first.locate()}"
                yield Fault(entry.locate("name"), f"{text}; give each site its own")
        place = entry.options.get("place")
        if place and (first := places.setdefault(place, entry)) is not entry:
            text = f"{place} is already the directory of {first.label}, at {first.locate('to')}"
            yield Fault(entry.locate("to"), f"{text}; give each service its own")
