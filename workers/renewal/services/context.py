"""What the services of a node share."""

from collections.abc import Callable

import msgspec

from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.node import NodeEndpoint
from workers.renewal.hook import HookProcessWaiter
from workers.renewal.services.checked_sites import CheckedSites
from workers.renewal.services.shared_reloads import SharedReloads
from workers.shared.certificates.store import CertificateStore

FindPrimary = Callable[[], NodeEndpoint | None]


class NodeContext(msgspec.Struct, frozen=True):
    """What the services of a node share. `store` has the host certificate."""

    paths: Paths
    settings: Settings
    waiter: HookProcessWaiter
    meter: MetricsRecorder
    roots: tuple[bytes, ...]
    store: CertificateStore
    find_primary: FindPrimary
    checked: CheckedSites
    reloads: SharedReloads = msgspec.field(default_factory=SharedReloads)
