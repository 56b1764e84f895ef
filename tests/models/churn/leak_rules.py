"""Rules that tell expected resource growth from leaks in the member churn simulation.

Growth is expected in history tables, in containers with a size cap, and in entries that expire
after a day. Anything else is a leak.
"""

import re
from collections.abc import Sequence

from broker.server.engine.core.state import CHANGES_MAX
from broker.wire.command_spans import COMMANDS_MAX
from broker.wire.monitoring.problems import PROBLEMS_MAX
from tests.models.churn.resource_measurement import find_entries_that_grew
from tests.models.churn.simulation import ResourceSnapshot

SHARE, SLACK = 0.25, 8
"""Tolerance for members having had different numbers of heartbeats and renewals."""

CAPS = {
    r"\._unlocked(\[\])?$": 2 * 5 * 1024,  # `lockout.KEYS_MAX` in each table, as pairs
    # `throttle.KEYS_MAX` entries, each with up to four key parts and two numbers
    r"\.(error_throttle|write_limiter)\._allowed(\[\])?$": 6 * 4096,
    r"\.write_limiter\._(quotas\._full_ms|pending)(\[\])?$": 4 * 16_384,  # `QUOTAS_MAX`
    r"\.presence\._skews(\[\])?$": 2 * 64,  # `presence.SKEW_SAMPLES_MAX`
    r"\.mesh_view\.bundle\.revoked_(members|serials)$": 4_000,  # `BUNDLE_REVOKED_MAX`
    r"\.mesh_view\.bundle\.(serial_expiries|other_revocations)$": 8_000,
    r"\.mesh_view\.revocations\.(omitted|departed)$": 20_000,  # `REMEMBERED_MAX`
    r"\.failover\.bundle_queries(\[\].*)?$": 4 * 10_000,  # `member_queries.QUERIES_MAX`
    r"\.contacts\._last_contact_ms$": 100_000,  # `leader_heartbeats.CONTACTS_MAX`
    r"\.(found|problem_seen_ms|probe_results\[\]\.problems)$": PROBLEMS_MAX,  # offline members
    r"\.(found|probe_results\[\]\.problems)\[\]\.\w+_commands$": PROBLEMS_MAX * COMMANDS_MAX,
    r"\.cursor\.problems$": PROBLEMS_MAX,  # replaced at each assessment
    r"\.core\.changes$": CHANGES_MAX,
    r"\.witnesses\.": 4_096,
    r"\.core\.meter\.": 12 * 500,  # `runtime.metrics.SERIES_MAX`, each with its buckets
    r"\._log_dedup\._last_reason$": 256,  # `workers.shared.log_dedup.KEYS_MAX`
}
"""Containers that have their own size cap. They count as a leak only above it."""

EXPIRING_CONTAINERS = (
    r"\.presence\._(rows|returned_at)(\[\])?$",
    r"\.prune_queue$",
    r"\.duties\.records$",
)
"""Containers whose entries expire a day after the member leaves; checked after an idle day."""

HISTORY_TABLES = frozenset(
    {
        *("journal", "archive", "adopted", "revocations", "bars", "members", "certificates"),
        *("invites", "approvals", "totp_steps", "totp_losers", "promotions", "reviews"),
        *("rollovers", "tokens", "token_revocations", "dashboard_grants", "reusable_invites"),
        *("grant_withdrawals", "domain_grants", "taken_names", "former_member_names"),
        *("site_lists", "site_grants", "forwarded_requests"),
        *("worker_grants", "worker_keys", "worker_revocations"),
        *("guests", "guest_names", "guest_certificates", "guest_revocations"),
        *("acme_accounts", "acme_orders", "acme_proofs", "outside_roots"),
        *("revoked_serials", "compromised_keys", "holder_changes"),
        *("guest_name_changes", "guest_probe_lists", "guest_probes"),
        *("login_config", "people", "login_certificates", "login_blocks"),
        *("ssh_authorities", "ssh_certificates", "ssh_revocations"),
        *("ssh_label_revocations", "ssh_host_keys", "shared_settings"),
        *("gaps", "thefts", "kits", "root_keys", "owners", "access_endings", "lifetime_choices"),
        *("wrong_codes", "lent_targets"),
    }
)
"""Tables that hold the journal or are derived from it, and grow by design."""

ROWS_MAX = {"mesh": 1, "totals": 1, "head": 1, "local": 64, "troubles": 1_024, "notices": 1_000}
ROWS_MAX |= {"backup_copies": 1, "reporters_mode": 1}
EXPIRING_TABLES = frozenset({"requests", "presence"})


def find_leaks(first: ResourceSnapshot, last: ResourceSnapshot) -> dict[str, tuple[int, int]]:
    """Return everything that grew unexpectedly between two snapshots."""
    growth = find_unexpected_growth(
        find_entries_that_grew(first.tables, last.tables, share=SHARE, slack=SLACK)
    )
    growth |= {
        f"rows of {table}": sizes for table, sizes in _find_tables_over_row_limit(last).items()
    }
    growth |= {
        f"files in {where}": sizes
        for where, sizes in find_entries_that_grew(
            first.files, last.files, share=0, slack=0
        ).items()
        if not where.endswith("backup")  # bounded by the retention setting
    }
    for name in ("descriptors", "threads"):
        before, after = getattr(first, name), getattr(last, name)
        if after > before:
            growth[name] = (before, after)
    return growth


def find_unexpected_growth(found: dict[str, tuple[int, int]]) -> dict[str, tuple[int, int]]:
    """Return the growth that no declared bound explains."""
    return {
        path: sizes
        for path, sizes in found.items()
        if not _is_within_declared_size_cap(path, sizes[1])
        and not _matches_any_pattern(EXPIRING_CONTAINERS, path)
    }


def find_entries_past_expiry(last: ResourceSnapshot, live: int) -> dict[str, int]:
    """Return the entries that should have expired during an idle day but did not.

    Args:
        last: A snapshot taken a day after the last activity.
        live: The number of active members, including the nodes.
    """
    oversized = {
        path: size
        for path, size in last.tables.items()
        if _matches_any_pattern(EXPIRING_CONTAINERS, path) and size > live
    }
    return oversized | {
        f"{host}: rows of {table}": count
        for host, tables in last.rows.items()
        for table, count in tables.items()
        if table in EXPIRING_TABLES and count > live
    }


def tables_without_declared_bound(mark: ResourceSnapshot) -> set[str]:
    """Return the ledger tables that have no declared bound."""
    known = HISTORY_TABLES | set(ROWS_MAX) | EXPIRING_TABLES
    return {table for tables in mark.rows.values() for table in tables} - known


def _find_tables_over_row_limit(last: ResourceSnapshot) -> dict[str, tuple[int, int]]:
    return {
        f"{table} at {host}": (ROWS_MAX[table], count)
        for host, tables in last.rows.items()
        for table, count in tables.items()
        if table in ROWS_MAX and count > ROWS_MAX[table]
    }


def _is_within_declared_size_cap(path: str, size: int) -> bool:
    return any(re.search(pattern, path) and size <= cap for pattern, cap in CAPS.items())


def _matches_any_pattern(patterns: Sequence[str], path: str) -> bool:
    return any(re.search(pattern, path) for pattern in patterns)
