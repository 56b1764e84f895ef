"""Check whether the mesh's root is installed in this host's trust stores, which is optional."""

from collections.abc import Iterable, Iterator

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.truststore.anchor import get_trust_anchors
from broker.cli.truststore.base import RootTrustState
from broker.cli.truststore.discovery import STORE_KINDS, find_trust_stores
from broker.common.sentences import Wording

NAME = "trust stores"


def check_trust_stores(node: DoctorContext) -> Iterator[Finding]:
    """Inspect every trust store that `certmesh trust` supports."""
    if node.membership is None:
        yield Finding(NAME, "skip", "this host has no root certificate yet")
        return
    anchors = get_trust_anchors(node.membership)
    statuses = [
        store.get_anchor_install_status(anchor)
        for anchor in anchors
        for store in find_trust_stores(STORE_KINDS)
    ]
    yield evaluate_trust_stores(statuses, node.format_command("trust install"))


def evaluate_trust_stores(statuses: Iterable[RootTrustState], install_command: Wording) -> Finding:
    """Combine the states of all trust stores into one finding."""
    rows = [status for status in statuses if status.state != "none"]
    installed = [status for status in rows if status.state == "installed"]
    summary = ", ".join(f"{status.store}: {status.detail or status.state}" for status in rows)
    wrong = [status for status in rows if status.state in {"foreign", "stale"}]
    if wrong:
        return Finding(NAME, "warn", summary, wrong[0].hint or install_command)
    if not installed:
        detail = "not installed: browsers and curl on this host do not trust the mesh"
        return Finding(NAME, "skip", detail, install_command)
    missing = [status for status in rows if status.state != "installed"]
    if missing:
        return Finding(NAME, "warn", summary, missing[0].hint or install_command)
    return Finding(NAME, "ok", summary)
