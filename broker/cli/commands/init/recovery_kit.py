"""The printable recovery kit: the recovery secret and instructions for using it."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from broker.cli.user_files import switch_to_user_who_can_create_file
from broker.common.display.formatting import format_date, group_digits
from broker.common.errors import ConflictError, StorageError
from broker.common.runtime.files import create_and_fsync_file
from broker.wire.authority.ca import CreateMeshResult

GROUPS_PER_LINE = 7


@dataclass(frozen=True, repr=False)
class Kit:
    """What the page of a replacement kit shows. `name` is the mesh's, and `recovery` the secret."""

    name: str
    host: str
    pin: str
    kit_id: str
    recovery: str


def format_secret_lines(secret: str) -> Sequence[str]:
    """Split the recovery secret into lines of character groups for printing."""
    groups = secret.split("-")
    starts = range(0, len(groups), GROUPS_PER_LINE)
    return [" ".join(groups[start : start + GROUPS_PER_LINE]) for start in starts]


def render_recovery_kit(kit: Kit | CreateMeshResult, now: int) -> str:
    """Return the text of the recovery kit, which contains the secret."""
    rows = "\n".join(f"    {line}" for line in format_secret_lines(kit.recovery))
    return f"""\
certmesh recovery kit

mesh      {kit.name}
kit       {kit.kit_id}
made on   {kit.host}, {format_date(now)}
sha256    {group_digits(kit.pin)}

secret
{rows}

What it is
    With this page and a backup file, you can restore the CA on a new machine, even without the
    passphrase. Anyone who has this page and the disk of a CA host, or of a host that keeps a copy
    of the backup, can do the same. Store it in a safe place, away from those hosts and the backups.
    `certmesh ca show` says whether the secret also opens the root key, for `certmesh ca renew` and
    `certmesh ca reissue`.

    If you lose the passphrase:  certmesh ca slot add passphrase --kit
    To replace this kit:         certmesh ca slot add recovery

How to use it
    1. Install certmesh on the new machine. Copy a backup file (*.cmbackup) there.
       To find one, on each host that is left: certmesh backup list
    2. certmesh backup verify FILE --kit-file -        checks the backup without restoring it
    3. certmesh backup restore FILE --kit-file -       enter the secret, or replace - with a file
    4. certmesh up                                     the CA polls the hosts, then resumes

    The last group is a checksum that detects typing errors. Case and spaces are ignored.
"""


def write_recovery_kit(file: Path, text: str) -> None:
    """Write the kit to a new file with mode 0600.

    Raises:
        ConflictError: The file already exists.
        StorageError: The file cannot be written.
    """
    try:
        with switch_to_user_who_can_create_file(file):
            create_and_fsync_file(file, text.encode())
    except FileExistsError:
        raise ConflictError(f"{file} already exists", hint="choose another file name") from None
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}") from None
