"""Find the names behind the IDs in journal records, for the audit log.

Revoked and decided rows stay in their tables, so old entries keep their names. ACME orders are the
exception: they are deleted some time after they expire.
"""

from collections.abc import Mapping

import msgspec

from broker.server.ledger.transactions import Store
from broker.wire.hosts.approval import SERVICE_METHOD

_GUEST = """SELECT g.label || COALESCE('@' || m.host, '')
    FROM guests g LEFT JOIN members m ON m.member_id = g.owner WHERE g.guest_id = ?"""
_ACCOUNT = _GUEST.replace("?", "(SELECT guest_id FROM acme_accounts WHERE account_id = ?)")
_ORDER = _ACCOUNT.replace("?", "(SELECT account_id FROM acme_orders WHERE order_id = ?)")
_INVITE = """SELECT host FROM invites WHERE invite_id = ?1
    UNION ALL SELECT pattern FROM reusable_invites WHERE invite_id = ?1"""
_REVIEW = """SELECT COALESCE(m.host, r.subject) FROM reviews r
    LEFT JOIN thefts t ON t.review_id = r.review_id
    LEFT JOIN members m ON m.member_id = t.member_id WHERE r.review_id = ?"""
_SELECT_NAME = {
    "member_id": "SELECT host FROM members WHERE member_id = ?",
    "guest_id": _GUEST,
    "account_id": _ACCOUNT,
    "order_id": _ORDER,
    "invite_id": _INVITE,
    "review_id": _REVIEW,
    "token_id": "SELECT name FROM tokens WHERE token_id = ?",
}
_SELECT_APPROVAL = "SELECT host, method, source, sans FROM approvals WHERE approval_id = ?"
_ID_FIELDS = (
    "member_id",
    "guest_id",
    "account_id",
    "order_id",
    "approval_id",
    "invite_id",
    "review_id",
    "token_id",
)
"""A record with several of these is about the first."""
_ID_FIELDS_OF_ACTIONS = {
    "decide-approval": "approval_id",
    "revoke-invite": "invite_id",
    "revoke-invited": "invite_id",
    "close-review": "review_id",
    "revoke-token": "token_id",
}
"""What the `subject` of a rejected request is, where it can be an ID."""


def find_subject_id(fields: Mapping[str, object]) -> tuple[str, str] | None:
    """Return the field name and the value of the ID that a record is about, if it has one."""
    if field := _ID_FIELDS_OF_ACTIONS.get(str(fields.get("action"))):
        fields = {field: fields.get("subject")}
    return next(((field, str(fields[field])) for field in _ID_FIELDS if fields.get(field)), None)


class AuditSubjectQueries(Store):
    def get_subject_name(self, field: str, value: str) -> str:
        """Return the present name behind a result of `find_subject_id`, or "" if it is unknown."""
        if field == "approval_id":
            return self._get_requester_name(value)
        row = self._fetch_one(_SELECT_NAME[field], (value,))
        return str(row[0]) if row else ""

    def _get_requester_name(self, approval_id: str) -> str:
        row = self._fetch_one(_SELECT_APPROVAL, (approval_id,))
        if row is None:
            return ""
        host, method, source, sans = row
        requester = f"{host}@{source}" if method == SERVICE_METHOD else str(host)
        names = [name for name in msgspec.json.decode(sans, type=list[str]) if name != host]
        return f"{requester} ({', '.join(names)})" if names else requester
