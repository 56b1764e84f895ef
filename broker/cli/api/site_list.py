"""Start, compare or shorten a site's list. Nothing on this host stores the names."""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from broker.cli.api.client import APIClient, quote_path_segment
from broker.common.deploy.options import NOBODY
from broker.common.errors import MeshError, NotFoundError
from broker.common.sentences import Command, Sentence, Wording, on_host
from broker.wire.people import sites as wire
from broker.wire.reasons import Reason
from broker.wire.revocation.checks import MEMBER_PREFIX

Visitors = tuple[wire.Visitor, ...]
BATCH_BYTES_MAX = 32_768
"""Half of the default `listen.body_limit`."""


def start(
    api: APIClient,
    label: str,
    names: Sequence[str],
    *,
    dry_run: bool,
    adds_service: bool = False,
    dns_names: Sequence[str] = (),
) -> Visitors:
    """Return who is on the list afterward.

    The primary ignores the names if it has a list, and leaves out whoever was taken off a site with
    this label or one of `dns_names`.
    """
    body = _make_body(names, dns_names)
    try:
        return _post(api, label, replace(body, dry_run=dry_run, adds_service=adds_service)).visitors
    except NotFoundError as error:
        if adds_service and not dry_run and error.reason == Reason.NAME_UNKNOWN:
            _post(api, label, body)  # it may be a person who is unknown
            error.marked_hint = Sentence("upgrade certmesh on the primary, and repeat this command")
        raise


def _make_body(names: Sequence[str], dns_names: Sequence[str] = ()) -> wire.StartSiteListBody:
    """Return a dry run."""
    entries = tuple(name for name in names if name != NOBODY)
    return wire.StartSiteListBody(entries, dry_run=True, dns_names=tuple(dns_names))


def _post(api: APIClient, label: str, body: wire.StartSiteListBody) -> wire.SiteListStarted:
    path = wire.LIST_PATH.format(name=quote_path_segment(label))
    return api.post(path, wire.SiteListStarted, body)


def read(api: APIClient, label: str) -> wire.SiteListStarted:
    return _post(api, label, _make_body(()))


def empty(api: APIClient, label: str) -> tuple[str, ...]:
    """Take everybody off the list, and return their names."""
    return _post(api, label, wire.StartSiteListBody(empty=True)).removed


def take_off(api: APIClient, label: str, names: Sequence[str]) -> wire.SiteListStarted:
    """Take entries off an existing list. A primary of release 0.7.0 only returns the list."""
    return _post(api, label, wire.StartSiteListBody(take_off=tuple(names)))


def compare(api: APIClient, wanted: Sequence[wire.WantedList]) -> list[wire.ListComparison]:
    """Compare many lists, in as few requests as their size allows."""
    bodies = (wire.CompareListsBody(tuple(batch)) for batch in _iter_batches(wanted))
    answers = (api.post(wire.COMPARE_PATH, wire.ListsCompared, body) for body in bodies)
    return [comparison for answer in answers for comparison in answer.lists]


def _iter_batches(wanted: Sequence[wire.WantedList]) -> Iterator[list[wire.WantedList]]:
    batch: list[wire.WantedList] = []
    for site in wanted:
        if batch and not _fits([*batch, site]):
            yield batch
            batch = []
        batch.append(site)
    if batch:
        yield batch


def _fits(batch: Sequence[wire.WantedList]) -> bool:
    return (
        len(batch) <= wire.COMPARED_SITES_MAX
        and sum(len(site.names) for site in batch) <= wire.COMPARED_NAMES_MAX
        and len(msgspec.json.encode(batch)) <= BATCH_BYTES_MAX
    )


def fetch(api: APIClient, label: str) -> Visitors | None:
    """Return the list of one of this host's sites, or None if the primary does not tell."""
    with suppress(MeshError):
        return start(api, label, (), dry_run=True)
    return None


def is_known(api: APIClient, label: str, name: str) -> bool:
    """Return whether the primary knows a person or machine by this name."""
    with suppress(MeshError):
        answer = _post(api, label, _make_body((name,)))
        is_unlisted = answer.addable or answer.withdrawn or answer.gone
        return bool(is_unlisted) or not list_missing(answer.visitors, [name])
    return False


def classify(api: APIClient, label: str, missing: Sequence[str]) -> wire.SiteListStarted:
    """Ask why a list lacks these names. Without an answer, none of them is `addable`."""
    with suppress(MeshError):
        if missing:
            return _post(api, label, _make_body(missing))
    return wire.SiteListStarted((), is_new=False)


def fetch_existing(api: APIClient, label: str) -> Visitors | None:
    """Like `fetch`, but also return None if the service has no list."""
    with suppress(MeshError):
        answer = read(api, label)
        return None if answer.is_new else answer.visitors
    return None


def fetch_all(api: APIClient) -> wire.SitesView:
    """Return every host's lists, which only an administrator on a key holder can read."""
    with suppress(MeshError):
        return api.call(wire.ListSites())
    return wire.SitesView()


def list_names(visitors: Visitors | None) -> list[str] | None:
    return None if visitors is None else [visitor.name for visitor in visitors]


def describe(visitors: Visitors | None) -> str:
    if visitors is None:
        return "those on its list, which the primary cannot show now"
    return ", ".join(map(_describe_visitor, visitors)) or "nobody"


def describe_site(site: wire.Site) -> str:
    names = ", ".join(site.admitted) or "nobody"
    return f"{names} (but no proxy asks for this list)" if site.state == "unchecked" else names


def _describe_visitor(visitor: wire.Visitor) -> str:
    if visitor.name.startswith((MEMBER_PREFIX, wire.DEVICE_PREFIX)):
        return visitor.name
    means = (*visitor.devices, *(["a sign-in"] if visitor.has_sign_in else []))
    return f"{visitor.name} ({', '.join(means) or 'no device yet'})"


def iter_advice(site: str, visitors: Visitors | None, asked: Sequence[str]) -> Iterator[Wording]:
    """Yield what to run on the primary for those whom the site does not admit."""
    missing = list_missing(visitors or (), asked)
    yield from iter_addable_advice(site, missing)
    if visitors == () and not missing:
        yield Sentence(t"to admit somebody, {_run(Command(f'certmesh person allow NAME {site}'))}")
        if NOBODY in asked:
            restore = Command(f"certmesh person restore-lists {site}")
            yield Sentence(t"if a recovery has emptied its list, {_run(restore)}")
    if visitors and NOBODY in asked:
        yield Sentence(
            t"the list stays; to shorten it, "
            t"{_run(Command(f'certmesh person disallow NAME {site}'))}"
        )
    for visitor in visitors or ():
        for device in visitor.unconfirmed:
            command = Command(f"certmesh person assign {shlex.join((device, visitor.name))}")
            yield Sentence(t"{device} is refused until its owner is confirmed; {_run(command)}")


def list_missing(visitors: Visitors, asked: Sequence[str]) -> tuple[str, ...]:
    listed = {visitor.name.lower() for visitor in visitors}
    return tuple(name for name in asked if name != NOBODY and _normalize(name) not in listed)


def list_surplus(visitors: Visitors, asked: Sequence[str]) -> tuple[str, ...]:
    """Return those whom `--allow` does not name. `none` says nothing about an existing list."""
    if not asked or NOBODY in asked:
        return ()
    return list_unnamed([visitor.name for visitor in visitors], asked)


def list_unnamed(admitted: Sequence[str], asked: Sequence[str]) -> tuple[str, ...]:
    wanted = set(map(_normalize, asked))
    return tuple(name for name in admitted if name.lower() not in wanted)


def iter_addable_advice(site: str, addable: Sequence[str]) -> Iterator[Wording]:
    for name in addable:
        yield Sentence(
            t"{name} was not added, because a host sets only a site's first list; "
            t"{_run(_format_allow(name, site))}"
        )


def iter_left_out_advice(
    site: str, withdrawn: Sequence[str], gone: Sequence[str]
) -> Iterator[Wording]:
    for name in withdrawn:
        yield Sentence(
            t"{name} stays out, because they were taken off a site with this name or backend, or "
            t"their access was ended; remove the name, or if they should get in again, "
            t"{_run(_format_allow(name, site))}"
        )
    for name in gone:
        yield Sentence(
            t"{name} stays out, because they have no device or sign-in any more; remove the name, "
            t"or give them one and {_run(_format_allow(name, site))}"
        )


def _format_allow(name: str, site: str) -> Wording:
    return Command(f"certmesh person allow {shlex.join((name, site))}")


def iter_surplus_advice(site: str, surplus: Sequence[str]) -> Iterator[Wording]:
    for name in surplus:
        command = Command(f"certmesh person disallow {shlex.join((name, site))}")
        yield Sentence(t"{name} is still admitted; to end that, {_run(command)}")


def spell(name: str) -> str:
    """Return an entry as the manual writes it."""
    is_host = name.startswith(MEMBER_PREFIX)
    return wire.HOST_PREFIX + name.removeprefix(MEMBER_PREFIX) if is_host else name


def _normalize(name: str) -> str:
    name = name.lower()
    is_host = name.startswith(wire.HOST_PREFIX)
    return MEMBER_PREFIX + name.removeprefix(wire.HOST_PREFIX) if is_host else name


def _run(command: Wording) -> Wording:
    return Sentence(t"run {on_host('the primary', command)}")
