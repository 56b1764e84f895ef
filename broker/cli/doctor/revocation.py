"""Check that this host's services use the current CRL. Most load it only on reload."""

from collections.abc import Iterable, Iterator

import msgspec

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.subprocesses import build_helper_crash_error, run_python_module_in_subprocess
from broker.cli.terminal.check_output import State
from broker.settings.sections import HookSettings
from broker.wire.console_api import CRLProbeReport, CRLProbeResult, CRLState

NAME = "revocation"
PROGRAM = "workers.renewal"
CRL_STATE_MESSAGES: dict[CRLState, tuple[State, str]] = {
    "newest": ("ok", "rejects revoked certificates"),
    "none": (
        "skip",
        "does not check a CRL, so it accepts revoked certificates",
    ),
    "open": ("skip", "does not request a client certificate"),
    "silent": ("skip", "is not responding"),
}
SITE_FINDINGS: dict[CRLState, tuple[State, str, str]] = {
    "newest": ("ok", "enforces the newest CRL", ""),
    "old": (
        "fail",
        "enforces an outdated CRL and accepts recently revoked certificates",
        "see why this node has not fetched the CRL: certmesh logs roster-sync",
    ),
    "none": (
        "fail",
        "accepts a revoked certificate",
        "give the proxy the configuration from `certmesh trust check --for PROXY`, and reload it",
    ),
    "shut": (
        "warn",
        "fails or refuses without a verdict from the revocation check",
        "compare the proxy's configuration with `certmesh trust check --for PROXY`; see its log",
    ),
    "silent": ("warn", "is not responding", "start the proxy, or remove it from check.sites"),
}


def check_services_use_current_crl(node: DoctorContext) -> Iterator[Finding]:
    """Present a revoked test certificate to every port in `[renewal] probe` and `[check] sites`."""
    if node.settings.listen.check and not node.settings.check.sites:
        command = node.format_command("trust check --enable --site NAME")
        yield Finding(NAME, "warn", "the revocation check is on, but no site is tested", command)
    if not node.settings.renewal.probe and not node.settings.check.sites:
        return  # the `served` check already reports this
    mesh = node.status.node.mesh if node.status is not None else None
    if mesh is None or mesh.primary is None:
        yield Finding(NAME, "skip", "requires a running node that knows the primary")
        return
    primary_json, settings = msgspec.json.encode(mesh.primary), str(node.paths.settings)
    args = (settings, "--test-lists")
    result = run_python_module_in_subprocess(
        PROGRAM, node.paths, *args, stdin=primary_json, progress_text="probing services"
    )
    try:
        report = msgspec.json.decode(result.output, type=CRLProbeReport)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise build_helper_crash_error(PROGRAM, result.status, node.paths) from None
    yield from evaluate_crl_probes(report, node.settings.hook)
    for site in report.sites:
        state, message, hint = SITE_FINDINGS[site.has]
        yield Finding(NAME, state, f"{site.target.removeprefix('tcp://')} {message}", hint)


def evaluate_crl_probes(report: CRLProbeReport, hooks: Iterable[HookSettings]) -> Iterator[Finding]:
    """Yield one finding per probed service."""
    if report.trouble:
        yield Finding(
            NAME, "skip", f"cannot get a test certificate from the primary: {report.trouble}"
        )
    for probe in report.looks:
        yield _evaluate_crl_probe(
            probe, [hook.name for hook in hooks if "crl_changed" not in hook.event]
        )


def _evaluate_crl_probe(probe: CRLProbeResult, hooks_without_crl_event: list[str]) -> Finding:
    if probe.has == "old":
        detail = f"{probe.target} uses an outdated CRL and accepts recently revoked certificates"
        names = (
            f"to the events of hook {' or '.join(hooks_without_crl_event)}"
            if hooks_without_crl_event
            else "to the events of its hook"
        )
        hint = f"reload that service; to automate this, add crl_changed {names} in certmesh.toml"
        return Finding(NAME, "fail", detail, hint)
    if probe.has == "shut":
        detail = (
            f"{probe.target} rejects this host's valid certificate: its CRL or CA certificate may "
            "have expired"
        )
        return Finding(NAME, "warn", detail, "reload that service and check its log")
    state, message = CRL_STATE_MESSAGES[probe.has]
    return Finding(NAME, state, f"{probe.target} {message}")
