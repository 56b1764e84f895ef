"""Where a service's files go, and the request that puts them there."""

from typing import Literal

import msgspec

from broker.wire.base import RedactedRepr
from broker.wire.certificates.deployments import DeploymentStep, SourceFault

CRASH_WINDOW_MS = 60_000
"""A crash this soon after a reload is blamed on the reload."""

Activity = Literal["running", "stopped", "crashing", "unknown"]
"""What a service's units or container do. `crashing` includes having crashed and stayed down."""


class Source(msgspec.Struct, frozen=True):
    """The files that another program renews, and the names under which the service uses them.

    As entered, `certificate` may be a directory, `key` may be empty, and there are no `names`.
    `roots` replace the system's. They are the DER certificates that `ca` had when it was given,
    because the node, which probes with them, may be unable to read that file.
    `unused` are the certificate's other names at the time when the operator chose.
    """

    certificate: str
    key: str = ""
    names: tuple[str, ...] = ()
    ca: str = ""
    roots: tuple[bytes, ...] = ()
    unused: tuple[str, ...] = ()

    @property
    def options(self) -> tuple[str, ...]:
        return ("--from", self.certificate, *(("--from-key", self.key) if self.key else ()))


class MovedSource(msgspec.Struct, frozen=True):
    """Other files of the same program that have a pair for the service, and its expiry.

    `lacks` are the service's names that the pair does not have.
    """

    source: Source
    not_after: int
    lacks: tuple[str, ...] = ()


class Destination(msgspec.Struct, frozen=True):
    """Where a service expects its files, and how it loads them.

    The root helper reads this from a file that only root can write, never from the node.

    Attributes:
        directory: Receives the files. Empty if there is only a unit to reload.
        user: USER[:GROUP] of the files, or empty for the user who writes them.
        created: The topmost directory that `cert add` created on the way to `directory`, if any.
        pkcs12: Whether to write a PKCS #12 keystore too.
        unit: The systemd unit to reload, if any.
        timeout_ms: How long the reload may take.
        more_units: Further units that read the same files.
        restart: Restart the units even if they can reload.
        truststore: Whether the keystore comes with a trust store.
        command: What root runs after the units' reload, or in `container` instead of a restart.
        container: The name of the container that reads the files, if any.
        engine: The absolute path of that container's `docker` or `podman`.
        source: Where the certificate and its key come from, if the CA does not issue it.
    """

    directory: str = ""
    user: str = msgspec.field(default="", name="owner")
    group_readable: bool = False
    created: str = ""
    pkcs12: bool = False
    unit: str = ""
    timeout_ms: int = 30_000
    more_units: tuple[str, ...] = ()
    restart: bool = False
    truststore: bool = False
    command: tuple[str, ...] = ()
    container: str = ""
    engine: str = ""
    source: Source | None = None

    @property
    def has_reload(self) -> bool:
        """Whether root has to make the service load its files."""
        return bool(self.unit or self.command or self.container)

    @property
    def units(self) -> tuple[str, ...]:
        return (self.unit, *self.more_units) if self.unit else ()


class Reload(msgspec.Struct, frozen=True):
    """Units that were reloaded or restarted, and when, on the monotonic clock."""

    units: tuple[str, ...]
    at_ms: int


class DeployRequest(
    RedactedRepr, msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The PEM files for one service, by name.

    Attributes:
        reload: Reload the service's unit after the copy.
        verify: Change nothing, and only compare the service's files with these.
        keep_foreign_ca: Leave `ca.pem` and `crl.pem` alone if they are another CA's. Earlier
            releases did not write them, so the operator may keep such files in the directory.
        is_adding: This completes a `cert add`, which may start a unit that has failed, and
            generate a keystore password.
        broken: Units to start if they have failed, because this deployment was the cause.
        watched: An earlier reload. A unit that crashed soon after it counts as broken.
        recover: Copy and reload nothing, and only start the broken units.
        observe: Change nothing, and only report the service's `Activity`.
        seek_successor: With `observe`, list the other containers if the service's is missing.
        fetch: Deploy nothing, and only return the certificates that the source has now.
        keep: With `fetch`, the IDs of the earlier pairs whose keys are still needed.
    """

    label: str
    files: dict[str, bytes]
    reload: bool = False
    verify: bool = False
    keep_foreign_ca: bool = False
    is_adding: bool = False
    broken: tuple[str, ...] = ()
    watched: Reload | None = None
    recover: bool = False
    observe: bool = False
    seek_successor: bool = False
    fetch: bool = False
    keep: tuple[str, ...] = ()


class DeployResult(msgspec.Struct, frozen=True):
    """The step that failed and why, which are empty on success, and whether a CA file was kept.

    Attributes:
        reloaded: The units that should be running, and were told to load the files.
        broken: Those among them that have failed since.
        is_skipped: The container was left alone, because it is stopped, removed or not set up yet.
        activity: The answer to `observe`.
        is_missing: No container has that name, so one that was renamed may have the old files.
        pid: The main process of the observed container, or 0.
        successor: The container that runs in place of the missing one, if one was sought.
        fullchain: The answer to `fetch`, in PEM. A pair that is refused fails at the step `issue`.
        fault: Why `fetch` has refused the pair. `detail` is its text.
        moved: With `fetch`, where the program may renew now, if the source is overdue or gone.
    """

    step: DeploymentStep = ""
    detail: str = ""
    kept_foreign_ca: bool = False
    reloaded: tuple[str, ...] = ()
    broken: tuple[str, ...] = ()
    is_skipped: bool = False
    activity: Activity = "unknown"
    is_missing: bool = False
    pid: int = 0
    successor: str = ""
    fullchain: str = ""
    fault: SourceFault | None = None
    moved: MovedSource | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether `fetch` has given up on a mount that does not answer."""
        return self.fault is not None and self.fault.cause == "slow"
