"""Sans-IO logic for roster sync: source selection, polling intervals and error descriptions.

The primary is the node named in the mesh state. A node never syncs from itself. Fetched data is
untrusted until the broker has verified it against the pinned root.
"""

import msgspec

from broker.common import errors
from broker.common.display.formatting import format_count
from broker.common.units import compute_backoff_ms
from broker.wire.cluster.replication import JournalPageApplied
from broker.wire.hosts.roster import SignedTrustBundle
from broker.wire.node import NodeEndpoint, NodeView
from broker.wire.routes import enroll_routes

BUNDLE_BYTES_MAX = 1_048_576
"""A bundle is normally a few kilobytes. Anything above this limit is not decoded."""

PAGE_BYTES_MAX = 786_432
"""The largest journal page that fits in a message to the broker."""

SOURCES_MAX = 8
LONG_POLL_MS = 20_000
"""Long-poll timeout. An up-to-date standby sends one request per this interval."""

SHORT_POLL_MS = 100
"""Long-poll timeout while journal entries are arriving.

The request mainly acknowledges the entries received.
"""

PAGES_PER_BUNDLE_CHECK = 10
"""While journal entries keep arriving, the trust bundle is fetched once per this many pages."""

POLL_INTERVAL_MS_MIN = 1_000
"""Minimum polling interval for a primary that replies without waiting for new entries."""

PEER_DATA_ERRORS = (
    errors.BundleRejectedError,
    errors.ClaimRejectedError,
    errors.ForkedError,
    errors.KeyRejectedError,
    errors.MalformedMessageError,
)
"""Errors with which the broker rejects a peer's data. Any other error is a local broker failure."""

NOT_IN_SYNC = "not in sync"
MEMBER_BACKOFF_MS = 5_000
_BACKOFF_MS = (1_000, 2_000, 5_000)
_DECODER: msgspec.msgpack.Decoder[SignedTrustBundle] = msgspec.msgpack.Decoder(SignedTrustBundle)
FETCH_FAILED = "fetch failed"
INVALID_RESPONSE = "invalid response"


def is_other_node_with_address(source: NodeEndpoint | None, own_host: str) -> bool:
    return source is not None and source.host.lower() != own_host.lower() and bool(source.addresses)


def list_sync_source_nodes(node: NodeView, first: NodeEndpoint | None) -> tuple[NodeEndpoint, ...]:
    """Return the nodes to fetch from: the primary, then other key holders, never this node."""
    seen: set[str] = set()
    chosen: list[NodeEndpoint] = []
    for endpoint in (first, *node.key_holders):
        if endpoint is None or not is_other_node_with_address(endpoint, node.host):
            continue
        if endpoint.host.lower() not in seen:
            seen.add(endpoint.host.lower())
            chosen.append(endpoint)
    return tuple(chosen[:SOURCES_MAX])


def build_bundle_request_path(node: NodeView) -> str:
    """Return the URL path that requests a bundle newer than the installed one."""
    return enroll_routes.BUNDLE.format_path(after=node.bundle_sequence, term=node.bundle_term)


def check_trust_bundle_format(data: bytes) -> None:
    """Check that the data is a well-formed signed bundle before it is sent to the broker.

    Raises:
        MalformedMessageError: The data is too large or is not a msgpack `SignedTrustBundle`.
    """
    if len(data) > BUNDLE_BYTES_MAX:
        raise errors.MalformedMessageError(f"bundle is too large ({len(data)} bytes)")
    try:
        _DECODER.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise errors.MalformedMessageError(f"not a signed bundle: {error}") from None


def check_journal_page_size(data: bytes) -> None:
    """Check the size of a journal page. The broker validates its contents.

    Raises:
        MalformedMessageError: The page is empty or too large.
    """
    if not 0 < len(data) <= PAGE_BYTES_MAX:
        raise errors.MalformedMessageError(f"invalid journal page size ({len(data)} bytes)")


class ReplicationPollState(msgspec.Struct, frozen=True):
    """Tracks whether a standby has caught up with the primary's journal, to pace its polling.

    A standby that has caught up uses long polls, and one that is behind requests again immediately.
    Each request acknowledges the entries received so far, and the primary's trust bundle reflects
    only acknowledged entries. The standby therefore fetches the bundle only once no more entries
    arrive.

    Attributes:
        is_caught_up: The last page reported no further entries.
        pages: The number of consecutive non-empty pages.
    """

    is_caught_up: bool = False
    pages: int = 0

    @property
    def wait_ms(self) -> int:
        """How long the primary may wait for new journal entries before it responds."""
        return LONG_POLL_MS if self.is_caught_up else SHORT_POLL_MS

    @property
    def should_fetch_bundle(self) -> bool:
        """Whether to check for a newer trust bundle before fetching journal entries."""
        return self.pages % PAGES_PER_BUNDLE_CHECK == 0

    def advance(
        self, installed: JournalPageApplied, spent_ms: int
    ) -> tuple[ReplicationPollState, int]:
        """Return the next state and polling delay after an iteration that took `spent_ms`."""
        if installed.rows or installed.orphaned:
            return ReplicationPollState(pages=self.pages + 1), 0
        if installed.behind or self.is_caught_up:
            # The primary should have sent rows or waited for some. Delay, to avoid a request storm.
            return ReplicationPollState(is_caught_up=not installed.behind), max(
                0, POLL_INTERVAL_MS_MIN - spent_ms
            )
        return ReplicationPollState(is_caught_up=True), 0


def compute_standby_retry_delay_ms(failures: int) -> int:
    """Return a standby's retry delay. It stays short so that the standby does not lag."""
    return _BACKOFF_MS[min(max(failures, 1), len(_BACKOFF_MS)) - 1]


def compute_member_retry_delay_ms(failures: int, period_ms: int) -> int:
    """Return a member's retry delay after a failed bundle fetch.

    The member must retry, because the change may not be announced again.
    """
    return compute_backoff_ms(failures - 1, MEMBER_BACKOFF_MS, period_ms)


def format_replication_state(source: str, installed: JournalPageApplied) -> str:
    """Return a standby's replication state for `certmesh ps`."""
    if installed.behind:
        return f"{format_count(installed.behind, 'row')} behind {source}"
    return f"in sync with {source}"


def describe_sync_error(error: Exception) -> str:
    """Describe a sync error for the log, with a distinct prefix for each kind of failure."""
    match error:
        case errors.BundleRejectedError() | errors.ClaimRejectedError() | errors.KeyRejectedError():
            return f"verification failed: {error.detail}"
        case errors.ForkedError():
            return f"journal diverged: {error.detail}"
        case errors.MalformedMessageError():
            return f"{INVALID_RESPONSE}: {error.detail}"
        case errors.MeshError():
            return f"{FETCH_FAILED}: {error.detail}"
        case _:
            return f"unexpected error: {type(error).__name__}: {error}"
