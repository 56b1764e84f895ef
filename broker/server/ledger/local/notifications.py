"""Node-local storage for alerts and the notification outbox.

The `troubles` table has one row per active alert, and `notices` is the outbox. Neither is part of
the journal. Both are written in the batch that makes the decision.
"""

# ruff: noqa: S608 (SQL is built from constants, never from input)

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.ledger import columns
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts
from broker.wire.monitoring.notifications import NoticeEvent, Notification

_SELECT_ALERT = "SELECT event, about, host, at, step, mark, detail, told FROM troubles"
_UPSERT_ALERT = """INSERT INTO troubles VALUES (?, ?, ?, ?, ?, ?, ?, ?)
    ON CONFLICT (about, event) DO UPDATE SET host = excluded.host, at = excluded.at,
        step = excluded.step, mark = excluded.mark, detail = excluded.detail,
        told = excluded.told"""
_ALERTS_BY_SUBJECT = f"{_SELECT_ALERT} WHERE about IN (SELECT value FROM json_each(?))"
# The subject of an alert about one of a member's services contains the member's ID.
_UNSENT_ABOUT_OTHERS = "FROM troubles WHERE told = 0 AND instr(about, ?) = 0"
_ALERT_EVENT_TAGS = [
    kind.__struct_config__.tag
    for kind in (
        facts.FailoverPromoted,
        facts.ACMEAccountBoundToGuest,
        facts.InviteUsed,
        facts.NameTaken,
    )
]
_EVENTS_AFTER = f"""SELECT sequence, term,
        CASE WHEN event IN ({", ".join(f"'{tag}'" for tag in _ALERT_EVENT_TAGS)}) THEN payload END
    FROM journal WHERE sequence > ? ORDER BY sequence LIMIT ?"""
_SELECT_OUTBOX = "SELECT number, body, state, attempts, tries FROM notices"
_WAITING_APPROVALS = """SELECT approval_id, host, source, method FROM approvals
    WHERE state = 'pending' AND requested_at <= ? ORDER BY expires_at LIMIT ?"""

_NEWER_EVENTS: tuple[NoticeEvent, ...] = ("problem.raised", "problem.resolved")
"""Releases 0.4.0 and 0.5.0 stored these as `notify.test`, and only `key` has the real event."""

_encode = msgspec.msgpack.Encoder().encode
_notification_decoder = msgspec.msgpack.Decoder(Notification)
_tries_decoder = msgspec.msgpack.Decoder(dict[str, tuple[int, str]])


class AlertRow(NamedTuple):
    """A stored alert. See `monitoring.notifications.logic.alerts`."""

    event: NoticeEvent
    about: str
    host: str
    at: UnixSeconds
    step: int
    mark: str
    detail: str
    told: bool


class OutboxRow(NamedTuple):
    """A queued notification. `tries` maps each pending target to (attempts, last error)."""

    number: int
    notice: Notification
    state: str
    attempts: int
    tries: Mapping[str, tuple[int, str]]


class NotificationStore(Store):
    """Access to the alert and outbox tables."""

    def list_journal_rows_for_alert_scan(
        self, after: int, limit: int
    ) -> list[tuple[int, int, bytes | None]]:
        """Return (sequence, term, payload) for the journal rows after `after`.

        The payload is None unless the event can raise an alert.
        """
        return self._fetch_all(_EVENTS_AFTER, (after, limit))

    def list_approvals_pending_since(
        self, cutoff: int, limit: int
    ) -> list[tuple[str, str, str, str]]:
        """Return (id, host, source, method) of approvals pending since `cutoff`."""
        return self._fetch_all(_WAITING_APPROVALS, (cutoff, limit))

    def list_alerts_by_subject_ids(self, subjects: Iterable[str]) -> list[AlertRow]:
        """Return the stored alerts about these members, approvals or terms."""
        ids_json = msgspec.json.encode(list(subjects)).decode()
        return self._fetch_rows(AlertRow, _ALERTS_BY_SUBJECT, (ids_json,))

    def list_alerts_by_subject_prefix(self, prefix: str) -> list[AlertRow]:
        statement = f"{_SELECT_ALERT} WHERE substr(about, 1, length(?1)) = ?1"
        return self._fetch_rows(AlertRow, statement, (prefix,))

    def list_alerts(self, events: tuple[str, ...]) -> list[AlertRow]:
        statement = f"{_SELECT_ALERT} WHERE event IN ({', '.join('?' * len(events))})"
        return self._fetch_rows(AlertRow, statement, events)

    def list_sent_alerts(self, limit: int) -> list[AlertRow]:
        """Return the alerts that the operator was notified of, newest first."""
        statement = f"{_SELECT_ALERT} WHERE told = 1 ORDER BY at DESC, about, event LIMIT ?"
        return self._fetch_rows(AlertRow, statement, (limit,))

    def list_unsent_alerts(self, event: NoticeEvent, limit: int) -> list[AlertRow]:
        """Return the alerts of one type that have not been sent yet, oldest first."""
        statement = f"{_SELECT_ALERT} WHERE event = ? AND told = 0 ORDER BY at, host LIMIT ?"
        return self._fetch_rows(AlertRow, statement, (event, limit))

    def count_unsent_alerts(self, event: NoticeEvent) -> int:
        statement = "SELECT count(*) FROM troubles WHERE event = ? AND told = 0"
        return self._fetch_int(statement, (event,))

    def count_alerts(self, event: NoticeEvent) -> int:
        return self._fetch_int("SELECT count(*) FROM troubles WHERE event = ?", (event,))

    def save_alert(self, alert: AlertRow) -> None:
        """Insert or update an alert."""
        with self._join_or_begin_transaction() as connection:
            connection.execute(_UPSERT_ALERT, (*alert[:-1], int(alert.told)))

    def delete_alert(self, alert: AlertRow) -> None:
        with self._join_or_begin_transaction() as connection:
            connection.execute(
                "DELETE FROM troubles WHERE event = ? AND about = ?", (alert.event, alert.about)
            )

    def count_unsent_alerts_not_about_this_node(self, own_id: str) -> int:
        """Count the unsent alerts about anything but this node, whose member ID is `own_id`."""
        statement = f"SELECT count(*) {_UNSENT_ABOUT_OTHERS}"
        return self._fetch_int(statement, (own_id,))

    def delete_unsent_alerts_not_about_this_node(self, own_id: str) -> None:
        """Delete the unsent alerts about anything but this node, whose member ID is `own_id`."""
        with self._join_or_begin_transaction() as connection:
            connection.execute(f"DELETE {_UNSENT_ABOUT_OTHERS}", (own_id,))

    def mark_alerts_sent(self, event: NoticeEvent) -> None:
        """Mark all alerts of this type as sent."""
        with self._join_or_begin_transaction() as connection:
            connection.execute("UPDATE troubles SET told = 1 WHERE event = ?", (event,))

    def delete_alerts(self, event: NoticeEvent) -> None:
        with self._join_or_begin_transaction() as connection:
            connection.execute("DELETE FROM troubles WHERE event = ?", (event,))

    def list_pending_outbox_entries(self) -> list[OutboxRow]:
        """Return the outbox entries with undelivered targets, oldest first."""
        rows = self._fetch_all_named(f"{_SELECT_OUTBOX} WHERE state = 'waiting' ORDER BY number")
        return [_to_outbox_row(row) for row in rows]

    def list_outbox_entries(self, limit: int) -> list[OutboxRow]:
        """Return the newest outbox entries, newest first."""
        rows = self._fetch_all_named(f"{_SELECT_OUTBOX} ORDER BY number DESC LIMIT ?", (limit,))
        return [_to_outbox_row(row) for row in rows]

    def get_outbox_entry(self, notice_id: str) -> OutboxRow | None:
        row = self._fetch_one_named(f"{_SELECT_OUTBOX} WHERE notice_id = ?", (notice_id,))
        return None if row is None else _to_outbox_row(row)

    def enqueue_notification(self, notice: Notification, targets: Iterable[str]) -> None:
        """Add a notification to the outbox."""
        tries = _encode(dict.fromkeys(targets, (0, "")))
        with self._join_or_begin_transaction() as connection:
            connection.execute(
                """INSERT INTO notices (notice_id, body, state, attempts, tries)
                   VALUES (?, ?, 'waiting', 0, ?)""",
                (notice.notice_id, _encode(notice), tries),
            )

    def insert_outbox_entry(self, entry: OutboxRow) -> None:
        """Store an outbox entry whose delivery began while the ledger was not writable."""
        notice = entry.notice
        tries = _encode(dict(entry.tries))
        with self._join_or_begin_transaction() as connection:
            connection.execute(
                """INSERT INTO notices (notice_id, body, state, attempts, tries)
                   VALUES (?, ?, ?, ?, ?)""",
                (
                    notice.notice_id,
                    _encode(notice),
                    entry.state,
                    entry.attempts,
                    tries,
                ),
            )

    def update_outbox_entry(self, entry: OutboxRow) -> None:
        """Update an outbox entry's delivery state."""
        with self._join_or_begin_transaction() as connection:
            connection.execute(
                "UPDATE notices SET state = ?, attempts = ?, tries = ? WHERE number = ?",
                (entry.state, entry.attempts, _encode(dict(entry.tries)), entry.number),
            )

    def trim_outbox(self, keep: int) -> list[OutboxRow]:
        """Trim the outbox to `keep` entries and return those deleted while still undelivered.

        Finished entries are deleted first.
        """
        excess = self._fetch_int("SELECT count(*) FROM notices") - keep
        if excess <= 0:
            return []
        order = "ORDER BY state = 'waiting', number LIMIT ?"
        deleted = [
            _to_outbox_row(row)
            for row in self._fetch_all_named(f"{_SELECT_OUTBOX} {order}", (excess,))
        ]
        with self._join_or_begin_transaction() as connection:
            connection.executemany(
                "DELETE FROM notices WHERE number = ?", [(entry.number,) for entry in deleted]
            )
        return [entry for entry in deleted if entry.state == "waiting"]


def _decode_notification(body: bytes) -> Notification:
    notice = _notification_decoder.decode(body)
    event = next((e for e in _NEWER_EVENTS if notice.key.startswith(f"{e}:")), notice.event)
    return replace(notice, event=event)


def _to_outbox_row(row: columns.Columns) -> OutboxRow:
    notice = _decode_notification(row["body"])
    tries = _tries_decoder.decode(row["tries"])
    return columns.to_row(OutboxRow, row, notice=notice, tries=tries)
