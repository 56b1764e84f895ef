"""All fuzz targets, by name."""

from tests.models.fuzz.target import FuzzTarget
from tests.models.fuzz.targets_broker import BROKER_TARGETS
from tests.models.fuzz.targets_http import HTTP_TARGETS
from tests.models.fuzz.targets_mdns import MDNS_TARGETS
from tests.models.fuzz.targets_node import NODE_TARGETS
from tests.models.fuzz.targets_pki import PKI_TARGETS
from tests.models.fuzz.targets_revocation import REVOCATION_TARGETS
from tests.models.fuzz.targets_wire import WIRE_TARGETS

TARGETS: dict[str, FuzzTarget] = {
    target.name: target
    for target in (
        *WIRE_TARGETS,
        *PKI_TARGETS,
        *NODE_TARGETS,
        *MDNS_TARGETS,
        *HTTP_TARGETS,
        *BROKER_TARGETS,
        *REVOCATION_TARGETS,
    )
}
