"""The JSON document of `cert apply`, and the exit status that follows from it."""

from typing import Literal

import msgspec

from broker.common.runtime.exit_codes import Exit

ServiceKind = Literal["site", "guard", "service"]
ServiceState = Literal["unchanged", "planned", "done", "waiting", "attention", "failed", "held"]


class AppliedService(msgspec.Struct, frozen=True, kw_only=True):
    """One service's part of the plan, and what has come of it.

    `waiting` is for an approval, and `held` for the confirmation that opens a guarded site.
    `lines` are for the user to add to a configuration, or show how a site's file was edited.
    """

    service: str
    kind: ServiceKind
    action: Literal["add", "change", "remove", "none"]
    state: ServiceState
    names: tuple[str, ...]
    gained: tuple[str, ...]
    lost: tuple[str, ...]
    urls: tuple[str, ...]
    backend: str
    changes: tuple[str, ...]
    detail: str = ""
    hint: str = ""
    lines: str = ""


class DifferingList(msgspec.Struct, frozen=True, kw_only=True):
    """How a site's list differs from the file, and the commands that would make it match.

    Only `person allow` admits those who are `withdrawn`, which includes those who have left.
    """

    service: str
    surplus: tuple[str, ...]
    addable: tuple[str, ...]
    withdrawn: tuple[str, ...]
    commands: tuple[str, ...]


class SyncedList(msgspec.Struct, frozen=True, kw_only=True):
    """Who is taken off one list and put on it. `error` says what has stopped the rest."""

    service: str
    removed: tuple[str, ...]
    added: tuple[str, ...]
    error: str = ""


class FileApplied(msgspec.Struct, frozen=True, kw_only=True):
    """`drift` says that the host still differs from the file.

    `prunable` has the services that the file has created and dropped, and that stay without
    --prune. `kept` has the dropped ones that stay in spite of it, because a command created them or
    another file has them. `synced` has what --sync-lists has done, or in a dry run would do.
    `lists` is null if the primary did not answer.
    """

    file: str
    services: tuple[AppliedService, ...]
    lists: tuple[DifferingList, ...] | None
    synced: tuple[SyncedList, ...]
    prunable: tuple[str, ...]
    changed: bool
    drift: bool
    dry_run: bool
    kept: tuple[str, ...] = ()

    @property
    def exit_status(self) -> Exit:
        states = {service.state for service in self.services}
        if "failed" in states or any(change.error for change in self.synced):
            return Exit.FAILED
        if states & {"waiting", "held"}:
            return Exit.CONFLICT
        needs_attention = self.drift or self.lists is None or "attention" in states
        return Exit.ATTENTION if needs_attention else Exit.OK
