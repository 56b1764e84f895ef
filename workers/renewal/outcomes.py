"""Judge and describe the results of hooks and probes, and size work items. No I/O."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

import msgspec

from broker.common.errors import NotPrimaryError
from broker.common.text import replace_unprintable
from broker.wire.certificates.deployments import DeploymentStep
from broker.wire.console_api import HookRun
from broker.wire.ids import ServedState, UnixSeconds
from broker.wire.node import NodeEndpoint
from broker.wire.processes import work

if TYPE_CHECKING:  # importing it loads cryptography
    from workers.shared.certificates.versions import LiveCertificate

HookEvent = Literal["issued", "renewed"]
"""The events that deploy a certificate. `RunHooks` covers other events too."""

RETRYABLE_STATES: frozenset[ServedState] = frozenset({"failed", "stale"})
"""Deployment states that a retry may fix."""

POLL_INTERVAL_MS_MAX = 5000
"""Longest time between iterations, each of which checks the node's files and services."""
SPARE_POLL_INTERVAL_MS_MAX = 30_000
"""The same for a spare worker, which leaves those repairs to another one."""

QUIET_AFTER_MS = 60_000
QUIET_POLL_INTERVAL_MS = 20_000
"""This long after the last event, the iterations ask the broker for work only this often."""

RETRY_DELAY_MS = 1000
"""Minimum delay after a failed renewal of this node's certificate."""

PENDING_REUSE_S = 600
"""A retry reuses a pending key younger than this, so that the CA can return the same
certificate."""

OUTPUT_BYTES_KEPT = 4096
RUNS_KEPT = 500
DETAIL_LENGTH_MAX = 1024
LINE_LENGTH_MAX = 200
EXITED = "exited with status"
PREVIOUS_CHAIN = "the previous chain"
"""The `problem` of a port that has the right certificate, with intermediates that were replaced."""
STILL_SERVES = "still serves serial"


class FailedStep(HookRun, frozen=True):
    """A failed copy or unit reload, in the place of a hook's run. `output` describes it in full."""

    step: DeploymentStep = ""


class ServedCertificate(msgspec.Struct, frozen=True):
    """A certificate that a port served. `serial` is empty if the port did not respond.

    Attributes:
        foreign_identity: The subject and issuer, if the certificate is not for the requested name.
        problem: Why a client rejects it, or why the port did not respond.
        remark: What only some clients will reject.
        lacks_intermediate: The problem is that the service sends the leaf alone.
        address: Where it was served, if the target has several addresses.
        key_type: `RSA` or `ECDSA` if only clients that insist on this key type get it.
        issuer: The issuer's name.
        others: The other certificates of the same target.
        chain: Identifies the certificate with the intermediates that came with it.
        has_previous_chain: The problem is that those intermediates have been replaced.
    """

    serial: str = ""
    foreign_identity: str = ""
    problem: str = ""
    remark: str = ""
    lacks_intermediate: bool = False
    address: str = ""
    key_type: str = ""
    issuer: str = ""
    others: tuple["ServedCertificate", ...] = ()
    chain: str = ""
    has_previous_chain: bool = False


class ProbeResult(msgspec.Struct, frozen=True):
    """The worst of what one port served.

    Attributes:
        served_serial: The serial that the port served, or "" if it did not respond.
        foreign_identity: The subject and issuer, if the certificate is not for this node.
        problem: Why a client rejects the certificate, or why the port did not respond.
        audience: Who gets this certificate if not everyone does, such as ` to RSA clients`.
        remark: Something to tell the operator about a port that does serve the certificate.
        rollback_helps: False if the fault lies in the service's configuration, so that the previous
            certificate would fail in the same way.
        description: The whole message, for a port that does not speak TLS.
        is_partial: Other clients of this port do get the expected certificate.
        is_unverified: No fault was seen, but the probe knows no real name under a wildcard.
        has_previous_chain: The problem is that the port still sends replaced intermediates.
    """

    target: str
    served_serial: str
    expected_serial: str
    foreign_identity: str = ""
    problem: str = ""
    audience: str = ""
    remark: str = ""
    rollback_helps: bool = True
    description: str = ""
    is_partial: bool = False
    is_unverified: bool = False
    has_previous_chain: bool = False

    @property
    def served(self) -> bool:
        """Whether the port serves the expected certificate, and nothing that clients reject."""
        return self.served_serial == self.expected_serial and not self.problem


def is_partly_served(probes: Sequence[ProbeResult]) -> bool:
    """Return whether every port has loaded the certificate, but some clients get another."""
    faults = [probe for probe in probes if not probe.served]
    return bool(faults) and all(probe.is_partial for probe in faults)


def is_unverified(probes: Sequence[ProbeResult]) -> bool:
    """Return whether no port has a fault, but one could not be confirmed."""
    return all(probe.served for probe in probes) and any(probe.is_unverified for probe in probes)


def judge_served_certificates(target: str, serial: str, first: ServedCertificate) -> ProbeResult:
    """Return the worst result among the certificates of a target that should serve `serial`.

    Each address must serve that certificate. It may serve a second one of another key type, which
    is a fault only if clients reject it, and either they get it by default or our CA issued it.
    """
    seen = (first, *first.others)
    expected = [each for each in seen if each.serial == serial]
    remarks = []
    for each in sorted(seen, key=lambda each: not each.problem):
        partner = _find_at_address(expected, each.address)
        if partner is None and each.key_type:
            continue  # the default certificate at this address is the one to report
        if each is partner and not each.problem:
            if each.remark:
                remarks.append(f"{target}: {each.remark}")
        elif partner is None or each is partner or _is_faulty_second_certificate(each, partner):
            return _build_failed_result(target, serial, each, expected)
        else:
            audience = _describe_audience(each)
            remarks.append(
                f"{target} also serves serial {each.serial[:16]} from {each.issuer}{audience}"
            )
    return ProbeResult(target, serial, serial, remark="; ".join(dict.fromkeys(remarks)))


def _find_at_address(
    certificates: Sequence[ServedCertificate], address: str
) -> ServedCertificate | None:
    return next((each for each in certificates if each.address == address), None)


def _build_failed_result(
    target: str, serial: str, faulty: ServedCertificate, expected: Sequence[ServedCertificate]
) -> ProbeResult:
    """Report `faulty`. `expected` has the target's certificates that do have `serial`."""
    partner = _find_at_address(expected, faulty.address)
    is_deployed = any(not each.problem or each.lacks_intermediate for each in expected)
    return ProbeResult(
        target,
        faulty.serial,
        serial,
        faulty.foreign_identity if faulty is not partner else "",
        faulty.problem if partner is not None or not faulty.serial else "",
        _describe_audience(faulty),
        rollback_helps=not is_deployed,
        has_previous_chain=faulty.has_previous_chain,
    )


def _describe_audience(served: ServedCertificate) -> str:
    clients = f" to {served.key_type} clients" if served.key_type else ""
    address = f" at {served.address}" if served.address else ""
    return clients + address


def _is_faulty_second_certificate(second: ServedCertificate, ours: ServedCertificate) -> bool:
    is_rejected = bool(second.problem or second.foreign_identity)
    return is_rejected and (not second.key_type or second.issuer == ours.issuer)


class DeploymentOutcome(msgspec.Struct, frozen=True):
    """The state of a deployment, and whether to roll back to the previous certificate."""

    state: ServedState
    detail: str
    roll_back: bool


def decide_deployment_outcome(
    failures: Sequence[HookRun], probes: Sequence[ProbeResult], *, may_roll_back: bool
) -> DeploymentOutcome:
    """Decide the state of a deployment from its hook failures and probe results.

    Args:
        failures: Hooks that still failed after their retries.
        probes: One result per configured probe.
        may_roll_back: A usable previous certificate exists and rollback is enabled.
    """
    if failures:
        return DeploymentOutcome("failed", describe_hook_failures(failures), may_roll_back)
    mismatches = [probe for probe in probes if not probe.served]
    if mismatches:
        detail = "; ".join(map(describe_served_certificate_mismatch, mismatches))
        rollback_helps = any(probe.rollback_helps for probe in mismatches)
        return DeploymentOutcome("stale", detail, may_roll_back and rollback_helps)
    remarks = "; ".join(probe.remark for probe in probes if probe.remark)
    is_served = probes and not is_unverified(probes)
    return DeploymentOutcome("served" if is_served else "installed", remarks, roll_back=False)


def can_roll_back_to(earlier: LiveCertificate | None, attempts_ms: int, now: UnixSeconds) -> bool:
    """Return whether the previous certificate stays valid long enough to roll back to it.

    If it would expire before another attempt, the new certificate stays live even though its hooks
    failed. The host needs a valid certificate to remain reachable over mutual TLS.

    Args:
        earlier: The previous certificate, if any.
        attempts_ms: Time needed for further attempts. Capped at a quarter of the lifetime.
        now: The current Unix time.
    """
    if earlier is None:
        return False
    lifetime_ms = (earlier.not_after - earlier.not_before) * 1000
    return (earlier.not_after - now) * 1000 > min(attempts_ms, lifetime_ms // 4)


def select_failed(runs: Sequence[HookRun]) -> list[HookRun]:
    return [run for run in runs if run.failed]


def describe_hook_failure(run: HookRun) -> str:
    """Describe a failed hook in one line, including its last line of output."""
    if isinstance(run, FailedStep):
        return replace_unprintable(run.output)
    reason = "timed out" if run.timed_out else f"{EXITED} {run.exit}"
    line = _get_last_line(run)
    last = f': "{replace_unprintable(line)}"' if line else ""
    return f"hook {run.hook} {reason}{last}"


def is_same_failure(run: HookRun, other: HookRun) -> bool:
    """Return whether two runs agree in all that `describe_hook_failure` shows."""
    if isinstance(run, FailedStep) or isinstance(other, FailedStep):
        return run.output == other.output
    is_same_end = (run.timed_out, run.exit) == (other.timed_out, other.exit)
    return run.hook == other.hook and is_same_end and _get_last_line(run) == _get_last_line(other)


def _get_last_line(run: HookRun) -> str:
    lines = [line for line in run.output.splitlines() if line.strip()]
    return lines[-1].strip()[:LINE_LENGTH_MAX] if lines else ""


def describe_hook_failures(failures: Sequence[HookRun]) -> str:
    return "; ".join(map(describe_hook_failure, failures))[:DETAIL_LENGTH_MAX]


def find_failed_step(failures: Sequence[HookRun], probes: Sequence[ProbeResult]) -> DeploymentStep:
    """Return the step at which a deployment failed, or "". A hook counts as the reload."""
    if failures:
        return failures[0].step if isinstance(failures[0], FailedStep) else "reload"
    return "" if all(probe.served for probe in probes) else "probe"


def describe_served_certificate_mismatch(probe: ProbeResult) -> str:
    """Describe a port that does not serve the expected certificate, in one line."""
    if probe.description:
        return probe.description
    target = probe.target
    serial = probe.served_serial[:16]
    audience = probe.audience
    if not serial:
        return f"{target} is not responding" + (f" ({probe.problem})" if probe.problem else "")
    if probe.foreign_identity:
        return f"{target} serves an unrelated certificate{audience}: {probe.foreign_identity}"
    if not probe.problem:
        return f"{target} {STILL_SERVES} {serial}{audience}"
    if probe.has_previous_chain:
        return f"{target} still serves {PREVIOUS_CHAIN}{audience}"
    if probe.served_serial == probe.expected_serial:
        return f"{target} serves the certificate{audience}, but clients reject it: {probe.problem}"
    return (
        f"{target} also serves serial {serial}{audience}, and clients reject it: {probe.problem}; "
        "remove that certificate from the service's configuration"
    )


def choose_issued_or_renewed_hook_event(before: object | None) -> HookEvent:
    """Return the hook event: `issued` for the first certificate, `renewed` for later ones."""
    return "issued" if before is None else "renewed"


def clamp_poll_interval_ms(
    suggested_ms: int, check_every_ms: int, *, is_spare: bool = False
) -> int:
    """Limit the broker's suggested delay to `check_every_ms` and to the longest poll interval."""
    longest_ms = SPARE_POLL_INTERVAL_MS_MAX if is_spare else POLL_INTERVAL_MS_MAX
    return max(0, min(suggested_ms, check_every_ms, longest_ms))


EXPIRED_EXTRA_CALLS = 2
"""Extra requests when renewing an expired certificate: one redirect and one mutual TLS fallback."""


def compute_max_work_item_duration_ms(
    item: work.RenewOwnCertificate
    | work.GenerateKeyAndCSR
    | work.InstallCertificate
    | work.RunHooks
    | work.DryRunHook,
    delivery_ms: int,
    call_ms: int,
) -> int:
    """Return the longest time that a work item can take.

    `delivery_ms` is the maximum time for hooks and probes, and `call_ms` the timeout of one
    request.
    """
    match item:
        case work.RenewOwnCertificate():
            extra_calls = len(item.doors) + EXPIRED_EXTRA_CALLS if item.by_old_key else 0
            return (2 + extra_calls) * call_ms + delivery_ms
        case work.InstallCertificate():
            return call_ms + delivery_ms
        case work.RunHooks() | work.DryRunHook():
            return delivery_ms
        case work.GenerateKeyAndCSR():
            return call_ms


def get_issuer_endpoint(item: work.RenewOwnCertificate) -> NodeEndpoint | None:
    """Return the endpoint that issues this node's certificate, or None for the local broker.

    Raises:
        NotPrimaryError: The primary is not known.
    """
    if item.via_broker:
        return None
    if item.primary is None:
        raise NotPrimaryError(
            "the primary is not known", hint="to see which hosts this one finds: certmesh peers"
        )
    return item.primary


def decode_hook_output_tail(output: bytes) -> str:
    """Decode the last `OUTPUT_BYTES_KEPT` bytes of a hook's output."""
    return output[-OUTPUT_BYTES_KEPT:].decode(errors="replace")


def append_and_trim_hook_log_lines(lines: Sequence[bytes], added: bytes) -> list[bytes]:
    """Append a line to the hook run log and keep the last `RUNS_KEPT` lines."""
    return [*lines, added][-RUNS_KEPT:]
