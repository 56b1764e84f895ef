"""Read and write `membership.json`, which records the mesh that this node belongs to.

The ledger keeps a copy, because a power failure can leave the file empty.
"""

import contextlib
import socket

from broker.common.errors import LedgerDamagedError, MalformedMessageError
from broker.common.runtime.files import write_atomic_keep_group_read
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.ledger.ledger import Ledger
from broker.wire.checksummed_json import encode_with_checksum, verify_checksum
from broker.wire.json_files import decode_json
from broker.wire.node import Membership

LOCAL_MEMBERSHIP = "membership"


def read_membership(paths: Paths) -> Membership | None:
    """Return this node's membership, or None if it has not joined a mesh.

    Raises:
        LedgerDamagedError: The file exists but is unreadable. That is never treated as "no mesh".
    """
    try:
        raw = paths.membership.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise LedgerDamagedError(f"cannot read {paths.membership}: {error.strerror}") from None
    try:
        verify_checksum(raw)
        return decode_json(raw, Membership)
    except MalformedMessageError as error:
        raise LedgerDamagedError(
            f"{paths.membership} is damaged: {error.detail}",
            hint=t"{Command('certmesh backup restore FILE', on='a key holder')}; on a member, "
            t"move the file away, then "
            t"{Command('certmesh invite create HOST --rejoin', on='the primary')}; then "
            t"{Command('certmesh join INVITE', on='this host')}",
        ) from None


def read_from_file_or_ledger(paths: Paths, ledger: Ledger) -> Membership | None:
    """Return this node's membership, using the ledger's copy if the file is damaged.

    Raises:
        LedgerDamagedError: The file is damaged and the ledger has no copy.
    """
    try:
        return read_membership(paths)
    except LedgerDamagedError:
        copy = ledger.get_local_value(LOCAL_MEMBERSHIP)
        if not copy:
            raise
        return decode_json(copy, Membership)


def reconcile_with_ledger(paths: Paths, ledger: Ledger) -> Membership | None:
    """Load the membership and make the file and the ledger's copy agree."""
    membership = read_from_file_or_ledger(paths, ledger)
    if membership is not None:
        repair_membership_file(paths, membership)
        raw = encode_with_checksum(membership)
        if ledger.get_local_value(LOCAL_MEMBERSHIP) != raw:
            ledger.set_local_value(LOCAL_MEMBERSHIP, raw)
    return membership


def repair_membership_file(paths: Paths, membership: Membership) -> None:
    """Rewrite the membership file if it is damaged. This node's other processes read it."""
    try:
        read_membership(paths)
    except LedgerDamagedError as error:
        with contextlib.suppress(OSError):  # disk full: the next check retries
            write_membership(paths, membership)
            log(EventName.FILE_MENDED, file=str(paths.membership), detail=error.detail)


def write_membership(paths: Paths, membership: Membership) -> None:
    """Durably write the membership. This is the commit point for creating or joining a mesh."""
    write_atomic_keep_group_read(paths.membership, encode_with_checksum(membership))


def get_local_node_name(settings: Settings) -> str:
    """Return the configured node name, or else the first label of the machine's host name."""
    return (settings.node.name or socket.gethostname().split(".")[0]).lower()
