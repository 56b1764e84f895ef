"""Check that services present their live certificate, and that no deployment is failing."""

from collections.abc import Iterator

import msgspec

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.certificates import fetch_leaf_from_probe_target, read_leaf_summary
from broker.cli.terminal.check_output import State
from broker.display.formatting import short_serial
from broker.errors import MalformedMessageError, PeerUnreachableError
from broker.settings.probe_target import parse_tls_probe_target

NAME = "served"
CONNECT_TIMEOUT_S = 3.0


class ServedSerialProbeResult(msgspec.Struct, frozen=True):
    """The serial that one `[renewal] probe` target serves, or the error from probing it."""

    target: str
    serial: str = ""
    error: str = ""


def check_served_certificates(node: DoctorContext) -> Iterator[Finding]:
    """Probe every port in `[renewal] probe`."""
    targets, live = node.settings.renewal.probe, node.live_certificate_dir
    if not targets:
        yield Finding(NAME, "skip", "no ports are listed in [renewal] probe")
        return
    try:
        live_leaf = read_leaf_summary(live / "cert.pem") if live is not None else None
    except (OSError, MalformedMessageError):
        live_leaf = None
    if live_leaf is None:
        yield Finding(NAME, "skip", "there is no certificate to compare with")
        return
    name = node.membership.server_name if node.membership else ""
    results = [_probe_served_certificate(target, name) for target in targets]
    yield from evaluate_served_certificates(
        results, live_leaf.serial, node.format_command("hook log")
    )


def evaluate_served_certificates(
    results: list[ServedSerialProbeResult], serial: str, hook_log: str
) -> Iterator[Finding]:
    """Yield one finding per target. `hook_log` is the command that explains a missed reload."""
    for result in results:
        if result.error:
            yield Finding(
                NAME,
                "fail",
                result.error,
                "start that service, or correct its port in [renewal] probe",
            )
        elif result.serial != serial:
            old = f"{result.target} serves {short_serial(result.serial)}"
            detail = f"{old}, but the live certificate is {short_serial(serial)}"
            yield Finding(NAME, "fail", detail, f"reload that service; see {hook_log}")
        else:
            yield Finding(NAME, "ok", f"{result.target} serves the live certificate")


def check_deployments(node: DoctorContext) -> Iterator[Finding]:
    """Report this node's service and SSH deployments and, on the primary, failing ones elsewhere.

    Other checks inspect this node's host certificate directly.
    """
    if node.status is None:
        return  # the check of the processes reports that
    own_host = node.status.node.host
    for entry in node.status.deployments:
        if entry.host != own_host:
            yield Finding("deployments", "warn", entry.problem, entry.hint)
        elif entry.kind == "host":
            continue
        elif entry.problem:
            state: State = "warn" if entry.state == "waiting" else "fail"
            yield Finding("deployments", state, entry.problem, entry.hint)
        elif entry.state == "unknown":
            yield Finding("deployments", "skip", f"{entry.name} has not been checked yet")
        else:
            yield Finding("deployments", "ok", f"{entry.name} is {entry.state}")


def _probe_served_certificate(target: str, name: str) -> ServedSerialProbeResult:
    try:
        return ServedSerialProbeResult(
            target,
            fetch_leaf_from_probe_target(
                parse_tls_probe_target(target), name, CONNECT_TIMEOUT_S
            ).serial,
        )
    except PeerUnreachableError as error:
        return ServedSerialProbeResult(target, error=error.detail)
