"""Root's records of the sites that `cert add --backend` has written, or `cert guard` guards.

The node can write a service's description, so only a record says which file root may replace or
delete. Records outlive the mesh and the package, as the sites do. Any user may read them.
"""

import hashlib
import os
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from broker.common import path_checks
from broker.common.errors import ConflictError, MalformedMessageError
from broker.common.runtime import locks
from broker.common.runtime.files import fsync_directory, write_atomic
from broker.common.settings.advertised_addresses import WILDCARD_ADDRESSES, split_host_and_port
from broker.wire.hostname import is_dns_name
from broker.wire.hosts.replacement import KeptSite, SiteOptions
from broker.wire.json_files import decode_json
from broker.wire.stored_wording import state_audience

DIRECTORY = Path("/etc/certmesh-sites")
LOCK_FILE = Path("/run/certmesh-sites.lock")
FILE_MODE = 0o644
DIRECTORY_MODE = 0o755
_ROOTS_PREFIX = "certmesh-roots-"


class Trial(msgspec.Struct, frozen=True):
    """A change that has been started, and has neither passed its checks nor been undone.

    Attributes:
        text: The new text of the site's file, or "" if the file is being removed.
        caddyfile: The file to which `import_line` is being appended, if any.
        command: The arguments of `certmesh` that repeat the change.
    """

    text: str
    caddyfile: str = ""
    import_line: str = ""
    command: str = ""


class BackendTrust(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a site verifies its HTTPS backend: for a name, and against one of three files.

    Attributes:
        is_mesh: Against the `ca.pem` beside the site's certificate, which follows a rollover.
        system_file: Against this file of the host's roots.
        pem: Against root's own copy of these certificates.
    """

    name: str
    is_mesh: bool = False
    system_file: str = ""
    pem: str = ""


class SiteRecord(SiteOptions, frozen=True):
    """One service's site.

    Attributes:
        home: The directory of the node that has the service.
        command: The arguments of `certmesh` that set the site up.
        proxy: `nginx`, `caddy` or `traefik`.
        place: The directory of the certificate that the site reads.
        text: What the file had when it last passed the checks, or "" if it never has.
        check: Where the site asks for its list, or "" if it admits everyone on its networks.
        tested: Its entries in `check.sites`. A kept site has one once it was seen to be guarded.
        is_kept: The user keeps the site. `file` is only its fragment, and there is no `place`.
        former_names: The last names that it has lost. Its certificate loses them only afterward.
        predecessor_names: Those of the sites that had its backend when it got its list.
    """

    label: str
    home: str
    command: str
    proxy: str
    file: str
    place: str
    names: tuple[str, ...]
    backend: str
    container: str = ""
    engine: str = ""
    text: str = ""
    trial: Trial | None = None
    check: str = ""
    tested: tuple[str, ...] = ()
    backend_trust: BackendTrust | None = None
    is_kept: bool = False
    former_names: tuple[str, ...] = ()
    predecessor_names: tuple[str, ...] = ()

    @property
    def is_written(self) -> bool:
        return bool(self.text or self.trial)

    @property
    def is_live(self) -> bool:
        """Whether the site's file exists, so that its certificate has to."""
        return self.is_written and os.path.lexists(self.file)

    @property
    def kept_site(self) -> KeptSite:
        container = self.container and f"{Path(self.engine).name}:{self.container}"
        return KeptSite(self.names[0], self.proxy, container)

    def reaches_check(self, listen: str) -> bool:
        """Return whether a check with this `listen.check` gets the site's questions."""
        if not (listen and self.check):
            return False
        host, port = split_host_and_port(listen)
        asked_host, asked_port = split_host_and_port(self.check)
        return port == asked_port and host in {asked_host, "localhost", *WILDCARD_ADDRESSES}

    @property
    def extras_directory(self) -> Path:
        """Has the user's own lines, and root's copy of the backend's roots."""
        directory = Path(self.file).parent
        if self.proxy == "nginx" and not self.container:
            directory = directory.with_name("certmesh.d")
        return directory / f"{self.label}.d"

    @property
    def roots_file(self) -> Path | None:
        """A copy is named after its content, so it changes together with the site's text."""
        if (trust := self.backend_trust) is None:
            return None
        if trust.pem:
            digest = hashlib.sha256(trust.pem.encode()).hexdigest()[:16]
            return self.extras_directory / f"{_ROOTS_PREFIX}{digest}.pem"
        return Path(self.place, "ca.pem") if trust.is_mesh else Path(trust.system_file)

    def describe_user_lines(self) -> str:
        """Return the files with the user's own lines for this site, or ""."""
        if self.is_kept:
            return ""
        return ", ".join(map(str, sorted(self.extras_directory.glob(f"*{Path(self.file).suffix}"))))

    def read_file(self) -> str | None:
        """Return what the site's file has now, or None if there is no file."""
        try:
            return Path(self.file).read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            return None

    def is_edited(self) -> bool:
        """Return whether the file has anything that certmesh did not write."""
        own = {self.text, self.trial.text if self.trial else ""} - {""}
        return self.read_file() not in {None, *own}


def read(label: str) -> SiteRecord | None:
    """Return a site's record, whichever node of this host has it.

    Raises:
        ConflictError: The record is damaged.
    """
    if not is_dns_name(label):
        return None
    file = DIRECTORY / f"{label}.json"
    try:
        record = decode_json(file.read_bytes(), SiteRecord)
    except FileNotFoundError:
        return None
    except (OSError, MalformedMessageError) as error:
        raise ConflictError(
            f"cannot read {file}: {error}",
            hint=f"delete it and the proxy's site for {label}, and repeat this command",
        ) from None
    trial = record.trial and replace(record.trial, command=state_audience(record.trial.command))
    return replace(record, command=state_audience(record.command), trial=trial)


def read_own(home: Path, label: str) -> SiteRecord | None:
    record = read(label)
    return record if record and record.home == str(home) else None


def has_list(label: str) -> bool:
    """Return whether a site asks for a list, which only `cert edit --unset allow` may end."""
    record = read(label)
    return bool(record and record.check)


def list_all() -> list[SiteRecord]:
    """Return the records that can be read."""
    found = []
    for file in sorted(DIRECTORY.glob("*.json")):
        with suppress(ConflictError):
            found.append(read(file.stem))
    return [record for record in found if record]


def list_live(home: Path) -> list[SiteRecord]:
    return [record for record in list_all() if record.home == str(home) and record.is_live]


def list_tested() -> set[str]:
    """Return the entries of `check.sites` that are known to be sites of this host's proxies."""
    return {url for record in list_all() for url in record.tested}


def save(record: SiteRecord) -> None:
    write_public_file(DIRECTORY / f"{record.label}.json", msgspec.json.encode(record))


def delete(label: str) -> None:
    record = None
    with suppress(ConflictError):
        record = read(label)
    delete_file(DIRECTORY / f"{label}.json")
    if record:
        delete_unused_roots(record)
    with suppress(OSError):
        DIRECTORY.rmdir()


def write_roots(record: SiteRecord) -> None:
    if (trust := record.backend_trust) and trust.pem and (file := record.roots_file):
        write_public_file(file, trust.pem.encode())


def delete_unused_roots(record: SiteRecord) -> None:
    """Delete the copies that neither the site's file names, nor a text that may come back."""
    with suppress(OSError, ConflictError):
        for file in record.extras_directory.glob(f"{_ROOTS_PREFIX}*.pem"):
            saved = read(record.label)
            if file.name not in (record.read_file() or "") + (saved.text if saved else ""):
                delete_file(file)
                with suppress(OSError):
                    file.parent.rmdir()


def request_inspection() -> None:
    """Have the node inspect the sites, as it does whenever the directory has changed."""
    os.utime(DIRECTORY)


def lock() -> AbstractContextManager[bool]:
    """Exclude other changes to this host's sites. A trial found under it was interrupted."""
    return locks.lock_file(LOCK_FILE)


def lock_for_reading() -> AbstractContextManager[bool]:
    """Exclude changes, but not other readers. The block learns whether no change was running."""
    return locks.lock_file(LOCK_FILE, blocking=False, shared=True)


def create_directory(path: Path) -> None:
    """Create what is missing of a path, for root to write and everyone to read."""
    for one in (*reversed(path.parents), path):
        if not path_checks.is_dir(one):
            one.mkdir(DIRECTORY_MODE, exist_ok=True)
            os.chown(one, -1, 0)  # the command runs with the node's group
            one.chmod(DIRECTORY_MODE)
            fsync_directory(one.parent)


def write_public_file(path: Path, content: bytes) -> None:
    create_directory(path.parent)
    write_atomic(path, content, FILE_MODE)
    os.chown(path, -1, 0)


def delete_file(path: Path) -> None:
    with suppress(FileNotFoundError):
        path.unlink()
        fsync_directory(path.parent)
