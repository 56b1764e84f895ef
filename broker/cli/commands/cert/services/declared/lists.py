"""Compare the audiences in a file with the mesh's lists, and bring the lists in line on request.

The primary decides whom a list may gain. A file is never applied on a guess: without its answer,
no list is started, and none is called equal to the file.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from broker.cli.api import site_list
from broker.cli.api.client import APIClient
from broker.cli.commands.cert.services.sites import predecessors
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.common.deploy.options import NOBODY
from broker.common.errors import ConflictError, MeshError, NotFoundError, UnavailableError
from broker.common.proxy import site_records
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.hosts.replacement import EVERYONE
from broker.wire.people import sites as wire
from broker.wire.reasons import Reason


@dataclass(frozen=True, kw_only=True)
class Difference:
    """How the list of one guarded site compares with its entry.

    Attributes:
        site: `SERVICE@HOST`, as the `person` commands take it.
        is_new: It has no list yet. Applying the entry starts one with `addable`.
        admitted: Who is on the list now.
        surplus: Those on the list whom the entry does not name.
        addable: Those whom the list lacks, and who were never taken off.
        withdrawn: Those whom only `person allow` can put on the list.
        gone: Those who have no device or sign-in any more.
        unjudged: Those whom the list lacks, if the primary is too old to say why.
    """

    entry: Entry
    site: str
    is_new: bool = False
    admitted: tuple[str, ...] = ()
    surplus: tuple[str, ...] = ()
    addable: tuple[str, ...] = ()
    withdrawn: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    unjudged: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        return self.entry.label

    @property
    def left_out(self) -> tuple[str, ...]:
        """Those whom no file can add."""
        return (*self.withdrawn, *self.gone, *self.unjudged)

    @property
    def missing(self) -> tuple[str, ...]:
        """Those in the entry whom the list will still lack after a run without `--sync-lists`."""
        return self.left_out if self.is_new else (*self.addable, *self.left_out)

    @property
    def has_drift(self) -> bool:
        return bool(self.surplus or self.missing)

    def iter_advice(self) -> Iterator[Wording]:
        """Yield one sentence, with its command, for each name in `surplus` and `missing`."""
        yield from site_list.iter_surplus_advice(self.site, self.surplus)
        yield from site_list.iter_addable_advice(self.site, () if self.is_new else self.addable)
        yield from site_list.iter_left_out_advice(self.site, self.withdrawn, self.gone)
        for name in self.unjudged:
            yield f"{name} is not on the list; upgrade certmesh on the primary to see why"


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The lists of a file's guarded sites.

    Attributes:
        differences: By label, also for the lists that equal their entries.
        faults: What must stop the run before it changes anything. Each starts with its place.
        failure: Why the lists could not be read. There are no `differences` then, so the run must
            neither start a list nor report that the lists match.
        can_add: `sync` can add people, because this host holds the CA key.
    """

    differences: Mapping[str, Difference]
    faults: tuple[MeshError, ...] = ()
    failure: MeshError | None = None
    can_add: bool = False

    def plan_sync(self) -> tuple[Change, ...]:
        """Return what `--sync-lists` would do, for the question."""
        changes = (
            Change(label=label, removed=found.surplus, added=found.addable if self.can_add else ())
            for label, found in self.differences.items()
            if not found.is_new
        )
        return tuple(change for change in changes if change.removed or change.added)


@dataclass(frozen=True, kw_only=True)
class Change:
    """Who is taken off one list and put on it. After `sync`, `error` says what stopped the rest."""

    label: str
    removed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    error: MeshError | None = None


def get_audience(entry: Entry) -> tuple[str, ...] | None:
    """Return the names that an entry's list is to have, or None if it is to have no list."""
    names = tuple(entry.options.get("allow", ()))
    if entry.kind is Kind.SERVICE or names == (EVERYONE,):
        return None
    return tuple(name for name in names if name != NOBODY)


def compare(api: APIClient, host: str, entries: Sequence[Entry]) -> Comparison:
    """Compare the guarded sites among `entries` with their lists, and change nothing."""
    guarded = [entry for entry in entries if get_audience(entry) is not None]
    records = {record.label: record for record in site_records.list_all()}
    asked = [_describe_wanted(entry, records.get(entry.label)) for entry in guarded]
    try:
        answers = site_list.compare(api, asked)
    except MeshError as error:
        if error.reason != Reason.HTTP_NO_ROUTE:
            return Comparison(differences={}, failure=error)
        return _compare_singly(api, host, guarded)
    differences = {}
    faults = []
    for entry, answer in zip(guarded, answers, strict=True):
        differences[entry.label] = Difference(
            entry=entry,
            site=f"{entry.label}@{host}",
            is_new=answer.is_new,
            admitted=answer.admitted,
            surplus=answer.surplus,
            addable=answer.addable,
            withdrawn=answer.withdrawn,
            gone=answer.gone,
        )
        faults += [
            NotFoundError(
                f"{entry.locate('allow')}: no person or machine is named {unknown.subject!r}",
                hint=unknown.marked_text,
                reason=Reason.NAME_UNKNOWN,
            )
            for unknown in answer.unknown
        ]
    has_addable = any(found.addable and not found.is_new for found in differences.values())
    can_add = has_addable and _is_key_holder(api)
    return Comparison(differences=differences, faults=tuple(faults), can_add=can_add)


def _describe_wanted(entry: Entry, record: site_records.SiteRecord | None) -> wire.WantedList:
    inherited = predecessors.read_names(record, entry.options.get("backend") or "")
    dns_names = predecessors.join(entry.names, inherited)
    return wire.WantedList(entry.label, get_audience(entry) or (), dns_names)


def _compare_singly(api: APIClient, host: str, guarded: Sequence[Entry]) -> Comparison:
    """Ask a primary of release 0.7.0, which would fill a new list with anybody."""
    differences = {}
    faults = []
    for entry in guarded:
        try:
            answer = site_list.read(api, entry.label)
        except MeshError as error:
            return Comparison(differences={}, failure=error)
        names = get_audience(entry) or ()
        if answer.is_new and names:
            faults.append(
                ConflictError(
                    f"{entry.locate('allow')}: the primary is too old to tell whether these people "
                    f"were taken off {entry.label} before",
                    hint="upgrade certmesh on the primary, and repeat this command",
                )
            )
        admitted = tuple(visitor.name for visitor in answer.visitors)
        differences[entry.label] = Difference(
            entry=entry,
            site=f"{entry.label}@{host}",
            is_new=answer.is_new,
            admitted=admitted,
            surplus=site_list.list_unnamed(admitted, names),
            unjudged=site_list.list_missing(answer.visitors, names),
        )
    return Comparison(differences=differences, faults=tuple(faults))


def _is_key_holder(api: APIClient) -> bool:
    try:
        api.call(wire.ListSites())
    except MeshError:
        return False
    return True


def sync(api: APIClient, host: str, comparison: Comparison) -> tuple[Change, ...]:
    """Carry out `comparison.plan_sync()`, and return what was done. A failure ends no other change.

    Nobody is added who was taken off while the question was open.
    """
    planned = comparison.plan_sync()
    done = {change.label: _take_off(api, change) for change in planned}
    entries = [comparison.differences[change.label].entry for change in planned if change.added]
    fresh = compare(api, host, entries)
    labels_by_name = defaultdict[str, list[str]](list)
    for change in filter(lambda change: change.added, planned):
        if fresh.failure is not None:
            done[change.label] = replace(done[change.label], error=fresh.failure)
            continue
        for name in fresh.differences[change.label].addable:
            if name in change.added:
                labels_by_name[name].append(change.label)
    for name, labels in labels_by_name.items():
        try:
            api.call(wire.ChangeSites(name, allow=tuple(f"{label}@{host}" for label in labels)))
        except MeshError as error:
            done |= {label: replace(done[label], error=error) for label in labels}
        else:
            done |= {key: replace(done[key], added=(*done[key].added, name)) for key in labels}
    return tuple(done.values())


def _take_off(api: APIClient, change: Change) -> Change:
    removed: list[str] = []
    try:
        for start in range(0, len(change.removed), wire.NAMES_MAX):
            names = change.removed[start : start + wire.NAMES_MAX]
            answer = site_list.take_off(api, change.label, names)
            removed += answer.removed
            if {visitor.name for visitor in answer.visitors}.intersection(names):
                disallow = Command("certmesh person disallow")
                raise UnavailableError(
                    f"the primary is too old to let this host shorten the list of {change.label}",
                    hint=Sentence(t"upgrade certmesh on the primary, or use {disallow} there"),
                )
    except MeshError as error:
        return Change(label=change.label, removed=tuple(removed), error=error)
    return Change(label=change.label, removed=tuple(removed))


def read(api: APIClient, labels: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Return whom each of this host's sites admits, spelled as `allow` takes them.

    A site without a list admits nobody.

    Raises:
        MeshError: The primary did not answer.
    """
    try:
        answers = site_list.compare(api, [wire.WantedList(label) for label in labels])
        admitted = [answer.admitted for answer in answers]
    except MeshError as error:
        if error.reason != Reason.HTTP_NO_ROUTE:
            raise
        singly = (site_list.read(api, label).visitors for label in labels)
        admitted = [tuple(visitor.name for visitor in visitors) for visitors in singly]
    return {
        label: tuple(map(site_list.spell, names))
        for label, names in zip(labels, admitted, strict=True)
    }
