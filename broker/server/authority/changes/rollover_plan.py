"""Tell an operator whether new domains and networks need a new root, before anything changes."""

from broker.common import errors
from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.changes import rollover_effects as effects
from broker.server.authority.changes.rollover import require_can_start
from broker.server.authority.keys import root_key
from broker.server.authority.keys.rollover_phases import format_values
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.names.policy import require_additions_limited
from broker.server.authority.signing.unlock import get_stored_ca_or_raise
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.ledger.rows import RolloverRow
from broker.server.rules.pki.cross_sign import does_root_allow_two_intermediates
from broker.server.rules.policy import rules
from broker.wire.authority.rollover import PlanRollover, RolloverPlan
from broker.wire.command_spans import pack
from broker.wire.ids import Service
from broker.wire.reasons import Reason


@handler(by=Service.CONSOLE)
def plan_rollover(
    authority: AuthorityState, _batch: Batch, caller: Caller, request: PlanRollover
) -> RolloverPlan:
    """Sort the values by whether the root permits them.

    Raises:
        PolicyRefusedError: A value is malformed, or would void the CA's limits.
        MeshError: A new root is needed, but this node could not start a cross-signed rollover.
    """
    mesh = authority.node.require_key_holder_role()
    vault = get_stored_ca_or_raise(authority)
    widened = rules.add_domains_and_networks(mesh.policy, request.names, request.networks)
    require_additions_limited(mesh.policy, widened)
    added = effects.list_policy_additions(mesh.policy, widened)
    outside = effects.list_excluded(vault.root, added)
    if not outside:
        return RolloverPlan(**pack(cut_off=_describe_refusals(authority, mesh.pin, added, caller)))
    row = authority.node.rollover()
    if row is not None and row.phase == "trusting":
        _require_included(row, added)
        return RolloverPlan(outside_root=outside, is_started=True)
    require_can_start(authority, caller.now_ms, caller.now)
    root_key.require_copies(authority, vault, has_kit=True)
    cut_off = effects.describe_cut_off(authority.ledger, mesh.pin, caller.now, is_switched=False)
    return RolloverPlan(
        outside_root=outside,
        inside_root=tuple(value for value in added if value not in outside),
        all_clients_accept=does_root_allow_two_intermediates(vault.root),
        uses_ssh=mesh.pin in authority.ledger.list_ssh_authorities(),
        **pack(cut_off=cut_off),
    )


def _require_included(row: RolloverRow, added: tuple[str, ...]) -> None:
    if missing := effects.list_excluded(row.issuing, added):
        raise errors.ConflictError(
            f"the new CA of the rollover in progress does not permit {format_values(missing)}",
            hint=t"to avoid a second rollover, run {Command('certmesh ca rollover abort')}, and "
            t"repeat this command with every domain and network that you need",
            reason=Reason.ROLLOVER_IN_PROGRESS,
        )


def _describe_refusals(
    authority: AuthorityState, pin: str, added: tuple[str, ...], caller: Caller
) -> Wording:
    """Warn if the current root permits values that the one before it does not."""
    earlier = effects.find_earlier_rollover(authority.ledger, pin, caller.now)
    refused = effects.list_excluded(earlier.retiring_root, added) if earlier else ()
    if earlier is None or not refused:
        return ""
    return Sentence(
        t"{effects.name_earlier_clients(earlier)} refuse every certificate that includes a name in "
        t"{format_values(refused)}, until they have the current root: "
        t"{Command('certmesh ca export')}"
    )
