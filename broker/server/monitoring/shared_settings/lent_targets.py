"""Store the alert targets that the primary has lent to this member.

They stay out of the node's settings, so that its own alerts never go to them. They share a private
file with the shared settings, which is deleted when the host leaves or becomes a key holder.
"""

from msgspec.structs import replace

from broker.common.errors import SettingsError
from broker.common.settings import loading
from broker.common.settings.sections import NotifySettings
from broker.server.monitoring.shared_settings import apply, store
from broker.server.monitoring.shared_settings.state import SharingState
from broker.wire.monitoring.reporters import LENT_PREFIX, AlertTargetLoan, LentTargets


def get_digest(sharing: SharingState) -> str:
    offer = apply.get_local_copy(sharing).lent
    return offer.digest if offer else ""


def get(sharing: SharingState) -> LentTargets | None:
    offer = apply.get_local_copy(sharing).lent
    return offer.targets if offer else None


def get_settings(sharing: SharingState) -> NotifySettings:
    """Return the lent settings. They have no target if this release cannot read them."""
    digest = get_digest(sharing)
    targets = get(sharing)
    if digest != sharing.lent_settings[0]:
        try:
            settings = loading.parse_lent_targets(targets.values) if targets else NotifySettings()
        except SettingsError:
            settings = NotifySettings()
        sharing.lent_settings = (digest, settings)
    return sharing.lent_settings[1]


def list_names(sharing: SharingState) -> tuple[str, ...]:
    """Return the names that the lent targets have in the outbox."""
    return tuple(LENT_PREFIX + kind for kind in get_settings(sharing).configured_target_names)


def save(sharing: SharingState, offer: AlertTargetLoan | None) -> None:
    """Replace or delete the targets. Raises `StorageError`."""
    copy = replace(apply.get_local_copy(sharing), lent=offer)
    store.save(sharing.paths, copy)
    sharing.local = copy
