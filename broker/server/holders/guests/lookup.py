"""Find the guest that an operator means. Any service also answers to `SERVICE@HOST`."""

from broker.common.errors import ConflictError, NotFoundError
from broker.common.sentences import Command
from broker.common.text import abbreviate_list
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow
from broker.wire.certificates.guests import get_service_name


def find(ledger: Ledger, label: str) -> GuestRow | None:
    """Return the active guest with this label, or else the newest revoked one."""
    service, _, host = label.partition("@")
    member = ledger.member_by_host(host) if host else None
    if member is not None and (guest := ledger.find_service(member.member_id, service)):
        return guest
    if (guest := ledger.find_latest_guest_by_label(label)) is not None or member is None:
        return guest
    guest = ledger.find_latest_guest_by_label(service)
    return guest if guest is not None and guest.host_id == member.member_id else None


def get_by_id(ledger: Ledger, label: str, guest_id: str) -> GuestRow:
    """Return one particular holder of a label, whether active or revoked."""
    guest = ledger.get_guest(guest_id)
    if guest is None or guest.service != get_service_name(label):
        error = build_not_found_error(label)
        raise NotFoundError(f"{error.detail} with the ID {guest_id}", hint=error.marked_hint)
    return guest


def build_not_found_error(label: str) -> NotFoundError:
    noun, command = (
        ("service", "cert list --services") if "@" in label else ("device", "device list")
    )
    return NotFoundError(f"{noun} {label[:80]!r} not found", hint=Command(f"certmesh {command}"))


def require_unambiguous(ledger: Ledger, label: str, guest: GuestRow) -> None:
    """Raise `ConflictError` if the label could also mean a service on another host."""
    if guest.is_active and not guest.is_service:
        return
    services = [one for one in ledger.search_active_guests(label) if one.service == label]
    if any(one.guest_id != guest.guest_id and one.is_service for one in services):
        members = filter(None, (ledger.member(one.host_id) for one in services))
        labels = [f"{label}@{member.host}" for member in members]
        raise ConflictError(
            f"more than one host has had a service named {label}",
            hint=f"repeat the command with the one that you mean: {abbreviate_list(labels)}",
        )
