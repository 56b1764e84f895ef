"""Journal records about remote renewal workers."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Host


class RemoteWorkerHostAuthorized(JournalRecord, frozen=True, tag="worker.enrolled"):
    """An operator authorized a member's machine to run renewal workers for the CA."""

    grant_id: Hex
    member_id: Hex
    host: Host


class RemoteWorkerKeyRegistered(JournalRecord, frozen=True, tag="worker.bound"):
    """A machine registered the ZeroMQ CURVE public key of its remote renewal workers.

    The machine's authorization (grant) accepts no other key afterward.
    """

    grant_id: Hex
    member_id: Hex
    public_key: Hex


class RemoteWorkerGrantRevoked(JournalRecord, frozen=True, tag="worker.revoked"):
    """A machine's authorization to run remote renewal workers was permanently revoked.

    This holds even if the record that created the authorization comes later in the journal.
    """

    grant_id: Hex
    member_id: Hex
    host: Host
