"""Builds and saves the status that `certmesh cert` and the node's report both read."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

import msgspec
from cryptography import x509
from msgspec.structs import replace

from broker.common.certfiles import chain_check
from broker.common.certfiles.x509_fields import get_sans
from broker.common.deploy.messages import Source
from broker.common.deploy.service import (
    STATUS_FILE,
    ServiceDescription,
    ServiceStatus,
    read_status,
)
from broker.common.runtime.files import ensure_private_directory, replace_file_without_fsync
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.text import TEXT_LENGTH_MAX, replace_unprintable
from broker.wire.certificates.deployments import (
    SOURCE_NAMES_MAX,
    STORED_MAX,
    SUCCESSOR_LENGTH_MAX,
    DeploymentReport,
    DeploymentState,
    DeploymentStep,
    DetailParts,
    SourceFault,
    SourceReport,
    StoredCertificate,
)
from workers.renewal import outcomes
from workers.renewal.deployment.records import DeploymentHealth
from workers.shared.certificates.keyless_store import read_chain_id
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import READ_ERRORS
from workers.shared.push_renewal.report import append_hint

_RESTORED = {
    "unknown": "",
    "served": "it serves the previous certificate again; with the new one, ",
    "unserved": "it does not serve the previous certificate either; with the new one, ",
}


class Fault(msgspec.Struct, frozen=True):
    """Something that needs attention, and the state that it puts the service in."""

    state: DeploymentState
    step: DeploymentStep
    text: str
    is_down: bool = False
    fails_crl_test: bool = False
    approval_hint: str = ""
    successor: str = ""
    of_source: SourceFault | None = None
    hint: str = ""
    needs_restart: bool = False


def build(
    config: ServiceDescription,
    store: CertificateStore,
    record: DeploymentHealth | None,
    faults: list[Fault],
    *,
    lacks_crl: bool,
    changed_at: int,
) -> DeploymentReport:
    """Combine the last deployment with the errors of the other tasks."""
    place = config.place or str(store.live_symlink_path)
    report = DeploymentReport(
        store.host,
        "unknown",
        place=place,
        probes=config.probes,
        setup=config.setup,
        changed_at=changed_at,
        source=_describe_source(config.source, store, faults) if config.source else None,
    )
    if record is not None:
        report = replace(
            _add_stored_certificates(store, report, record.in_use),
            state=record.state,
            serial=record.in_use,
            not_after=record.in_use_until,
            is_unverified=record.is_unverified,
        )
    if lacks_crl:
        report = replace(report, state="failed")
    if not faults:
        return replace(report, verdict=report.state)
    first = faults[0]
    detail = "; ".join(append_hint(f.text, f.hint) for f in faults)[: outcomes.DETAIL_LENGTH_MAX]
    return replace(
        report,
        verdict=first.state,
        step=first.step,
        detail=detail,
        parts=_separate_remedy(faults),
        is_down=first.is_down,
        needs_restart=first.needs_restart,
        fails_crl_test=first.fails_crl_test,
        approval_hint=first.approval_hint if len(faults) == 1 else "",
        successor=first.successor[:SUCCESSOR_LENGTH_MAX],
    )


def _separate_remedy(faults: list[Fault]) -> DetailParts | None:
    first, *others = faults
    if first.of_source and first.step == "issue" and not others:
        return DetailParts(first.of_source.reason)
    hint = "; ".join(dict.fromkeys(f.hint for f in faults if f.hint))
    if not hint:
        return None
    cause = "; ".join(f.text for f in faults)
    return DetailParts(cause[: outcomes.DETAIL_LENGTH_MAX], hint[: outcomes.DETAIL_LENGTH_MAX])


def describe_failure(
    config: ServiceDescription, record: DeploymentHealth, *, is_paused: bool
) -> str:
    """Describe a failed deployment, beginning with what clients get now."""
    text = _RESTORED[record.restored] + record.detail
    if record.is_partial:
        text += "; configure the server to use these files for that name and address too"
    if config.container and record.state == "failed" and record.step == "probe":
        text += f"; see {Path(config.engine).name} logs {config.container}"
    if record.in_use and is_paused:
        text += f"; retries are paused, so fix that and run certmesh cert renew {config.label}"
    return text


def _describe_source(source: Source, store: CertificateStore, faults: list[Fault]) -> SourceReport:
    fault = next((one.of_source for one in faults if one.of_source), None)
    report = SourceReport(
        source.certificate, source.key, names=_clean_names(source.names), ca=source.ca, fault=fault
    )
    with contextlib.suppress(*READ_ERRORS):
        if live := store.load_live_certificate():
            leaf = x509.load_pem_x509_certificate(live.cert.read_bytes())
            known = {*source.names, *source.unused}
            gained = [name for name in map(str.lower, get_sans(leaf)) if name not in known]
            report = replace(
                report,
                issuer=chain_check.format_issuer(leaf),
                chain=read_chain_id(live),
                gained=_clean_names(gained),
            )
    return report


def _clean_names(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(replace_unprintable(name[:TEXT_LENGTH_MAX]) for name in names[:SOURCE_NAMES_MAX])


def _add_stored_certificates(
    store: CertificateStore, report: DeploymentReport, in_use: str
) -> DeploymentReport:
    with contextlib.suppress(OSError):
        versions = filter(None, map(store.version, reversed(store.list_version_names())))
        stored = [StoredCertificate(v.serial, v.not_after) for v in versions if v.serial != in_use]
        report = replace(report, stored=tuple(stored[:STORED_MAX]))
    live = store.load_live_certificate()
    return replace(report, is_client=live is not None and live.is_client)


def report_corrupt_config(directory: Path, label: str, reason: str) -> None:
    """Mark a service as failed because its configuration cannot be read."""
    detail = (
        f"{directory / label}.json is corrupt; for the line that sets it up again, run "
        f"certmesh cert edit {label} ({reason})"
    )[: outcomes.DETAIL_LENGTH_MAX]
    status = read_status(directory, label)
    report = replace(
        status.report, state="failed", verdict="failed", step="issue", detail=detail, is_down=False
    )
    log(EventName.CERTIFICATE_RENEWAL_FAILED, host=label, detail=detail)
    with contextlib.suppress(OSError):
        save(directory, replace(status, report=report))


def save(directory: Path, status: ServiceStatus) -> None:
    service_dir = ensure_private_directory(directory / status.report.label)
    replace_file_without_fsync(service_dir / STATUS_FILE, msgspec.json.encode(status))
