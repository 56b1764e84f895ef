"""Change sites' files, and put everything back unless all other sites answer as before.

The caller is root, and holds the lock. A `Trial` is on disk for as long as the proxy's files may
differ from the record, so that the next command can undo a change that was killed.
"""

import os
import re
import select
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from broker.cli.service import check_firewall
from broker.cli.terminal import interrupts
from broker.common.errors import ConflictError, MeshError
from broker.common.proxy import answers, kinds, process, site_files, site_records, templates
from broker.common.proxy.configuration import Configuration, Route
from broker.common.proxy.process import Proxy, ProxyError
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.runtime.unsafe_dirs import read_file_in_untrusted_directory
from broker.common.sentences import Command, Sentence

ATTEMPTS = 10
PAUSE_MS = 500
"""nginx's old workers go on accepting connections for a moment after a reload."""
WATCHER_PAUSES = 5
"""Traefik has no reload, and applies a changed file within two seconds."""
_PEM = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class Change(NamedTuple):
    """Replaces the site `old` with `new`, or removes it if the trial has no text."""

    old: SiteRecord
    new: SiteRecord
    trial: Trial

    @property
    def changing_names(self) -> tuple[str, ...]:
        """A kept site that is guarded has to answer as before, since it states no revision."""
        if self.old.is_kept and self.old.tested and self.trial.text:
            return ()
        return (*self.old.names, *self.new.names)


def run(current: Configuration, changes: Sequence[Change]) -> Configuration:
    """Make all the changes to one proxy or none, and return its configuration afterward.

    Raises:
        ConflictError: The changes were refused or undone.
    """
    try:
        for change in changes:
            if change.trial.text:
                site_records.write_roots(change.new)
        return _run(current, _keep_one_import(changes))
    finally:
        for change in changes:
            site_records.delete_unused_roots(change.new)


def _keep_one_import(changes: Sequence[Change]) -> list[Change]:
    """Each new site of Caddy's plans the same import line, and a second would repeat them all.

    The change that keeps it is committed first, so no undo takes it from a committed site.
    """
    first = next((change for change in changes if change.trial.caddyfile), None)
    others = (
        change._replace(trial=replace(change.trial, caddyfile="", import_line=""))
        for change in changes
        if change is not first
    )
    return [first, *others] if first else list(others)


def _run(current: Configuration, changes: Sequence[Change]) -> Configuration:
    proxy = current.proxy
    try:
        current.rehearse({Path(change.new.file): change.trial.text for change in changes})
    except ProxyError as error:
        raise ConflictError(
            f"{proxy.title} would not load the site, so it was not written: {error.detail}",
            hint="correct that in the proxy's configuration, and repeat this command",
        ) from None
    own_names = {name for change in changes for name in change.changing_names}
    baseline = answers.record(proxy, current.list_routes(), own_names)
    # A file that the user has deleted does not come back with a rollback.
    started = [
        replace(
            old,
            text=old.read_file() or "",
            trial=replace(trial, command=trial.command or new.command),
        )
        for old, new, trial in changes
    ]
    staying = [change.new for change in changes if change.trial.text]
    may_close = len(staying) < len(changes) and all(record.is_kept for record in staying)
    with interrupts.raise_once() as ignore_signals:
        try:
            for record, change in zip(started, changes, strict=True):
                site_records.save(record)
                site_files.write(Path(change.new.file), change.trial.text)
                _append_import(change.trial)
            changed = kinds.load(proxy)
            proxy.reload()
            require_loaded(proxy, changes)
            for record in staying:
                if not record.is_kept:  # whose own lines may be yet to come
                    require_refusal(proxy, record)
            _require_same(proxy, baseline, may_close=may_close)
            ignore_signals()
            for _, new, trial in changes:
                site_records.save(replace(new, text=trial.text, trial=None))
        except BaseException as error:
            ignore_signals()
            outcome = _roll_back(proxy, started, baseline)
            if isinstance(error, MeshError | OSError) or outcome:
                raise _build_error(proxy, error, outcome) from None
            raise
    return changed


def undo_interrupted() -> list[SiteRecord]:
    """Undo the changes of commands that were killed, and return their records."""
    records = [record for record in site_records.list_all() if record.trial]
    _restore_all(records)
    for key in dict.fromkeys((one.proxy, one.container, one.engine) for one in records):
        if proxy := process.find(*key):
            with suppress(ProxyError):  # the caller finds and reports an invalid configuration
                proxy.reload()
                _pause()
    for record in records:
        site_records.save(replace(record, trial=None))
        site_records.delete_unused_roots(record)
    return records


def _append_import(trial: Trial) -> None:
    """Write in place, which keeps the file's owner, mode and links."""
    if trial.caddyfile:
        with Path(trial.caddyfile).open("ab", buffering=0) as file:
            file.write(trial.import_line.encode())
            os.fsync(file.fileno())


def _restore_all(records: Sequence[SiteRecord]) -> None:
    """The import line goes last, together with its directory if that is then empty."""
    for record in sorted(records, key=lambda one: bool(one.trial and one.trial.caddyfile)):
        _restore_files(record)


def _restore_files(record: SiteRecord) -> None:
    """Take back what a trial wrote, except where the user has written since."""
    trial = record.trial
    assert trial is not None
    if record.is_edited():
        return
    site_files.write(Path(record.file), record.text)
    if trial.caddyfile:
        with suppress(FileNotFoundError), Path(trial.caddyfile).open("r+b") as file:
            file.truncate(len(file.read().removesuffix(trial.import_line.encode())))
            os.fsync(file.fileno())
        with suppress(OSError):
            Path(record.file).parent.rmdir()


def _roll_back(proxy: Proxy, started: Sequence[SiteRecord], baseline: answers.Baseline) -> str:
    """Return what is still not as it was, or ""."""
    try:
        _restore_all(started)
        proxy.reload()
        for record in started:
            site_records.save(replace(record, trial=None))
        _pause()
        _require_same(proxy, baseline, may_close=False)
    except (MeshError, OSError) as error:
        return str(error)
    return ""


def _build_error(proxy: Proxy, error: BaseException, outcome: str) -> ConflictError:
    cause = str(error) or "the command was interrupted"
    if not outcome:
        hint = error.marked_hint if isinstance(error, MeshError) else ""
        return ConflictError(
            f"the change to {proxy.title} was undone, because {cause}",
            hint=hint or "see the proxy's log, correct the cause, and repeat this command",
        )
    also = "it made no difference" if outcome == cause else outcome
    return ConflictError(
        f"{cause}; after an attempt to put the files back, {also}",
        hint=f"the reload may have applied an earlier edit to {proxy.kind}'s configuration; check "
        "that site, and repeat this command",
    )


def require_loaded(proxy: Proxy, changes: Sequence[Change]) -> None:
    """Wait until every name and address is served from the new text, or not from the old."""
    for old, new, trial in changes:
        if not new.is_kept:
            _require_text(proxy, new if trial.text else old, trial)
    for _ in range(WATCHER_PAUSES if proxy.kind == "traefik" else 1):
        _pause()


def _require_text(proxy: Proxy, site: SiteRecord, trial: Trial) -> None:
    routes = [Route(name, templates.HTTPS_PORT, is_tls=True) for name in site.names]
    revision = templates.read_revision(trial.text or site.text)
    certificate = _describe_copy(site.place) if trial.text else ""

    def is_loaded(answer: answers.Answer) -> bool:
        if not trial.text:
            return answer.revision != revision
        # A line of the user's, such as one that requires a client certificate, may hide it.
        return answer.certificate == certificate and answer.revision in {revision, ""}

    def find_fault() -> str:
        questions = answers.list_questions(proxy, routes, templates.STATUS_PATH)
        # A wildcard listener need not have every address, as where IPv6 is turned off.
        found = [pair for pair in answers.ask_all(proxy, questions).items() if pair[1].is_open]
        if trial.text and not found:
            return "nothing answers on port 443"
        return next((f"{q} gives {answer}" for q, answer in found if not is_loaded(answer)), "")

    if fault := _retry(find_fault):
        raise ProxyError(f"the reload had no effect on the site: {fault}")


def require_refusal(proxy: Proxy, site: SiteRecord) -> None:
    """Wait until a site with a list refuses a client without a certificate, at every address."""
    routes = [Route(name, templates.HTTPS_PORT, is_tls=True) for name in site.names]

    def find_fault() -> str:
        asked = answers.ask_all(proxy, answers.list_questions(proxy, routes))
        found = {question: answer for question, answer in asked.items() if answer.is_open}
        for question, answer in found.items():
            if answer.status != HTTPStatus.FORBIDDEN:
                return f"{question} gives {answer}"
        # At some addresses, the site's networks may refuse first.
        return "" if any(one.has_verdict for one in found.values()) else "it was not asked"

    if site.check and (fault := _retry(find_fault)):
        firewall = check_firewall.format_advice(site.check)
        raise ProxyError(
            f"the check at {site.check} did not refuse a client without a certificate: {fault}",
            hint=firewall
            or Sentence(
                t"after an upgrade, run {Command('certmesh up')}; else run "
                t"{Command('certmesh doctor')}, and see whether your own lines answer first"
            ),
        )


def _require_same(proxy: Proxy, baseline: answers.Baseline, *, may_close: bool) -> None:
    """Ask again where an answer differs, because a site may vary by itself."""
    remaining = dict(baseline)

    def find_fault() -> str:
        differences = answers.list_differences(proxy, remaining, may_close=may_close)
        for question in remaining.keys() - differences.keys():
            del remaining[question]
        for question, now in differences.items():
            return f"{question} changed from {baseline[question].answer} to {now}"
        return ""

    if fault := _retry(find_fault):
        raise ProxyError(fault)


def _retry(find_fault: Callable[[], str]) -> str:
    for _ in range(ATTEMPTS - 1):
        if not find_fault():
            return ""
        _pause()
    return find_fault()


def _pause() -> None:
    select.poll().poll(PAUSE_MS)


def _describe_copy(place: str) -> str:
    pem = read_file_in_untrusted_directory(Path(place), "fullchain.pem").decode(errors="replace")
    leaf = _PEM.search(pem)
    return answers.describe_certificate(ssl.PEM_cert_to_DER_cert(leaf[0]) if leaf else b"")
