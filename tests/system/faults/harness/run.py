"""Runs one seeded fault test: start the workload, inject and undo faults, check invariants."""

import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from random import Random

from broker.common.clock import boottime_ms
from broker.wire.cluster.failover import MergeConflictListView
from broker.wire.hosts.approval import ApprovalListView
from broker.wire.node import NodeView
from tests.support.polling import eventually
from tests.system.faults.harness import leftovers
from tests.system.faults.harness.client import (
    Client,
    SimulatedMember,
    WorkloadOperation,
    with_operator_header,
)
from tests.system.faults.harness.http_probe import (
    HTTPRequest,
    HTTPTarget,
    RequestResult,
    send_request,
)
from tests.system.faults.harness.injector import ActiveFault, FaultInjector
from tests.system.faults.harness.invariants import InvariantCheckInput, find_invariant_violations
from tests.system.faults.harness.ledger_snapshot import LedgerSnapshot, take_ledger_snapshot
from tests.system.faults.harness.mesh import ProxiedNode, SupervisedMesh
from tests.system.faults.harness.request_attempt_log import RequestAttemptLog
from tests.system.faults.harness.schedule import FaultPlan, PlannedFault
from tests.system.faults.harness.workload import WorkloadActor

AFTER_S = 0.4
"""How long the workload continues after the last fault is healed."""
PROBED_MAX = 4
RESPONSE_TIMEOUT_S = 5.0
CLOCK = "clock"
"""The clock injector's name; it makes invites expire early and issuance fail legitimately."""


@dataclass
class RecoveryTimes:
    """The recovery times of one seed, and the injectors that it used."""

    injectors: tuple[str, ...]
    settled_ms: int
    served_ms: int


@dataclass
class SeedResult:
    """The result of running one seed."""

    plan: FaultPlan
    faults: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    settled: RecoveryTimes | None = None
    answers: int = 0
    took_ms: int = 0
    terms: tuple[int, ...] = ()


@dataclass
class MeshWithRequestHistory:
    """A mesh and the history of its requests, shared by consecutive seeds."""

    mesh: SupervisedMesh
    record: RequestAttemptLog = field(default_factory=RequestAttemptLog)
    seeds: int = 0
    clock_fault_seeds: set[str] = field(default_factory=set)


class FaultPlanRun:
    """One run of a fault plan.

    Args:
        plan: The faults and the workload seeds.
        history: The mesh to run on, with its request history.
        injectors: The available injectors by name.
        patience: Multiplier for every timeout, for use on a busy machine.
    """

    def __init__(
        self,
        plan: FaultPlan,
        history: MeshWithRequestHistory,
        injectors: Mapping[str, FaultInjector],
        patience: float = 1.0,
    ) -> None:
        self._plan = plan
        self._history = history
        self._injectors = injectors
        self._timeout_factor = patience
        self._result = SeedResult(plan)
        self._used_injectors: list[FaultInjector] = []
        self._began_ms = 0
        self._terms: set[int] = set()
        self._first_attempt_index = len(history.record.all())

    def run(self) -> SeedResult:
        """Run the plan and return its result; exceptions are recorded as violations."""
        began_ms = boottime_ms()
        self._history.seeds += 1
        try:
            self._record_current_terms()
            actors = self._run_workload_with_faults()
            self._wait_for_recovery()
            self._check_invariants(actors)
        except Exception as error:  # noqa: BLE001 (any failure must be reported with its seed)
            self._result.violations.append(f"{type(error).__name__}: {error}")
        self._result.terms = tuple(sorted(self._terms))
        self._result.answers = len(
            self._history.record.list_attempts_from_index(self._first_attempt_index)
        )
        self._result.took_ms = boottime_ms() - began_ms
        return self._result

    @property
    def _host_and_operation_name_prefix(self) -> str:
        """The prefix of every host and operation name in this seed."""
        return f"s{self._plan.seed}x{self._history.seeds}"

    def _run_workload_with_faults(self) -> list[WorkloadActor]:
        stopped = threading.Event()
        actors = [
            self._create_workload_actor(number, stopped) for number in range(len(self._plan.actors))
        ]
        with ThreadPoolExecutor(len(actors)) as pool:
            running = [pool.submit(actor.run) for actor in actors]
            try:
                self._inject_faults()
                self._healed_ms = boottime_ms()
                threading.Event().wait(AFTER_S)
            finally:
                stopped.set()
            for actor in running:
                actor.result()
        return actors

    def _create_workload_actor(self, number: int, stopped: threading.Event) -> WorkloadActor:
        rng = Random(self._plan.actors[number])
        name = f"{self._host_and_operation_name_prefix}a{number}"
        client = Client(self._history.mesh, self._history.record, Random(rng.random()), stopped)
        return WorkloadActor(name, client, rng)

    def _inject_faults(self) -> None:
        """Inject each planned fault, first healing earlier ones unless it overlaps them."""
        active_faults: list[tuple[ActiveFault, PlannedFault]] = []
        try:
            for planned in self._plan.faults:
                if not planned.overlaps:
                    self._heal_faults(active_faults)
                threading.Event().wait(planned.after_s)
                active_faults.append((self._inject_fault(planned), planned))
        finally:
            self._heal_faults(active_faults)

    def _inject_fault(self, planned: PlannedFault) -> ActiveFault:
        nodes = self._history.mesh.nodes
        fitting = [self._injectors[name] for name in planned.candidates if name in self._injectors]
        injector = next(found for found in fitting if found.is_applicable(nodes))
        fault = injector.inject(nodes, Random(planned.chance))
        self._began_ms = self._began_ms or boottime_ms()
        self._used_injectors.append(injector)
        self._result.faults.append(f"{injector.name}: {fault.what}")
        return fault

    def _heal_faults(self, active_faults: list[tuple[ActiveFault, PlannedFault]]) -> None:
        """Heal the active faults in reverse order, then retry any that failed to heal.

        One fault can block healing another in either order: for example, a node cannot start while
        its disk is read-only.
        """
        again: list[ActiveFault] = []
        while active_faults:
            fault, planned = active_faults.pop()
            threading.Event().wait(planned.lasts_s)
            try:
                fault.heal()
            except Exception:  # noqa: BLE001 (the other faults must still be healed)
                again.append(fault)
        for fault in again:
            try:
                fault.heal()
            except Exception as error:
                raise AssertionError(f"{fault.what} could not be healed: {error}") from error

    def _wait_for_recovery(self) -> None:
        """Wait until the mesh is healthy.

        The timeout is the longest recovery time allowed by any injector used.
        """
        bound_s = (
            max(injector.settles_s for injector in self._used_injectors) * self._timeout_factor
        )
        deny_approvals_and_close_reviews(self._history)

        def mesh_is_healthy() -> bool:
            why = self._history.mesh.find_unhealthy_reason()
            if "merge conflict" in why:
                deny_approvals_and_close_reviews(self._history)
            assert not why, why
            return True

        left_s = bound_s - (boottime_ms() - self._healed_ms) / 1000
        try:
            eventually(mesh_is_healthy, within_s=max(1.0, left_s))
        except AssertionError as error:
            raise AssertionError(
                f"still unhealthy {bound_s:.0f} s after healing: {error}"
            ) from None
        self._result.settled = RecoveryTimes(
            tuple(injector.name for injector in self._used_injectors),
            boottime_ms() - self._healed_ms,
            self._time_to_first_success_ms(),
        )

    def _time_to_first_success_ms(self) -> int:
        """Return the time from the first fault until a new request first succeeded."""
        attempts = self._history.record.all()
        ends = [
            item.ended_ms for item in attempts if item.succeeded and item.began_ms >= self._began_ms
        ]
        return min(ends, default=boottime_ms()) - self._began_ms

    def _record_current_terms(self) -> None:
        views = self._history.mesh.fetch_node_views().values()
        self._terms |= {view.term for view in views if view is not None}

    def _check_invariants(self, actors: Sequence[WorkloadActor]) -> None:
        self._record_current_terms()
        clock_was_wrong = any(injector.name == CLOCK for injector in self._used_injectors)
        if clock_was_wrong:
            self._history.clock_fault_seeds.add(self._host_and_operation_name_prefix)
        self._check_revoked_members(actors)
        snapshots = [
            take_node_ledger_snapshot(node, self._history.mesh)
            for node in self._history.mesh.ca_key_holder_nodes
        ]
        attempts = self._history.record.all()
        single_term = len(self._terms) == 1 and not clock_was_wrong
        evidence = InvariantCheckInput(
            attempts,
            snapshots,
            single_term,
            self._first_attempt_index,
            frozenset(self._history.clock_fault_seeds),
        )
        self._result.violations += find_invariant_violations(evidence)
        self._result.violations += leftovers.find_leftover_processes_and_files(self._history.mesh)

    def _check_revoked_members(self, actors: Sequence[WorkloadActor]) -> None:
        """Check that every node rejects requests from recently revoked members."""
        revoked_ids = {
            attempt.facts.get("member") or attempt.facts["by"]
            for attempt in self._history.record.all()
            if attempt.succeeded and attempt.kind in {"revoke", "leave"}
        }
        client = Client(self._history.mesh, self._history.record, Random(0), threading.Event())
        victims = [who for actor in actors for who in actor.members if who.member in revoked_ids]
        for victim in victims[-PROBED_MAX:]:
            for node in self._history.mesh.nodes:
                self._check_revoked_member_is_rejected(client, victim, node)

    def _check_revoked_member_is_rejected(
        self, client: Client, victim: SimulatedMember, node: ProxiedNode
    ) -> None:
        try:
            reply = _request_with_retries(
                client.make_mutual_tls_target(node, victim), HTTPRequest("GET", "/v1/whoami")
            )
        except AssertionError as error:
            # After a clock fault, its certificate may not be valid yet.
            if self._host_and_operation_name_prefix not in self._history.clock_fault_seeds:
                self._result.violations.append(f"revoked member {victim.host}: {error}")
            return
        if reply.outcome == "done" or reply.code not in {"revoked", "not_a_member"}:
            result = reply.code or reply.outcome
            self._result.violations.append(
                f"{node.name} returned {result} to revoked member {victim.host}: {reply.text!r}"
            )


def take_node_ledger_snapshot(node: ProxiedNode, mesh: SupervisedMesh) -> LedgerSnapshot:
    """Take a snapshot of a node's ledger and, on the primary, its CRL."""
    view = node.fetch_from_admin_api("/v1/node", NodeView)
    if view is None or view.role != "primary":
        return take_ledger_snapshot(node.name, node.paths.ledger, None)
    crl = _request_with_retries(mesh.get_enrollment_target(node), HTTPRequest("GET", "/v1/crl.der"))
    return take_ledger_snapshot(
        node.name, node.paths.ledger, crl.text if crl.outcome == "done" else b""
    )


def _request_with_retries(target: HTTPTarget, request: HTTPRequest) -> RequestResult:
    """Send a request, retrying while the node's server process restarts.

    Raises:
        AssertionError: The node did not respond in time.
    """

    def get_response() -> RequestResult:
        reply = send_request(target, request)
        assert reply.outcome != "unknown", f"{target.node} did not respond: {reply.text!r}"
        return reply

    return eventually(get_response, within_s=RESPONSE_TIMEOUT_S)


def deny_approvals_and_close_reviews(history: MeshWithRequestHistory) -> None:
    """Deny all pending join approvals and mark all split-brain conflicts as reviewed."""
    for node in history.mesh.ca_key_holder_nodes:
        waiting = node.fetch_from_admin_api("/v1/approvals?state=pending", ApprovalListView)
        for approval in waiting.approvals if waiting else ():
            _post_as_operator(
                history,
                node,
                f"/v1/approvals/{approval.approval_id}/deny",
                {"reason": "tidy"},
            )
        reviews = node.fetch_from_admin_api("/v1/reviews", MergeConflictListView)
        for review in reviews.reviews if reviews else ():
            _post_as_operator(history, node, f"/v1/reviews/{review.review_id}/close", None)


def _post_as_operator(
    history: MeshWithRequestHistory, node: ProxiedNode, path: str, body: dict[str, str] | None
) -> None:
    facts = {"approval": path.split("/")[3]} if body is not None else {}
    kind = "deny" if body is not None else "look"
    client = Client(history.mesh, RequestAttemptLog(), Random(0), threading.Event())
    request = HTTPRequest("POST", path, body)
    client.send_operation_once(
        with_operator_header(WorkloadOperation("tidy", kind, "", request, lambda _: {}, facts)),
        node.console(),
    )
