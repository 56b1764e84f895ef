"""Report the domains and networks in the policy that would be refused if they were added now."""

import shlex
from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from broker.common import public_ranges
from broker.common.certfiles import root_limits
from broker.common.display.policy_text import format_policy_items
from broker.common.errors import PolicyRefusedError
from broker.common.sentences import Command, Sentence
from broker.common.text import TEXT_LENGTH_MAX, abbreviate_list
from broker.server.engine.node.state import NodeState
from broker.server.rules.policy import rules
from broker.wire.authority.policy import Policy
from broker.wire.command_spans import pack
from broker.wire.hostname import is_dns_name
from broker.wire.monitoring.problems import Action, Problem, ProblemCode, build_problem


def iter_problems(node: NodeState) -> Iterator[Problem]:
    policy = node.require_key_holder_role().policy
    suffixes = public_ranges.find_public_suffixes(policy.names)
    networks = public_ranges.find_vast_networks(policy.networks)
    if suffixes or networks:
        values = abbreviate_list((*suffixes, *networks), rules.NAMES_LISTED_MAX)
        yield build_problem(
            ProblemCode.POLICY_TOO_WIDE,
            f"the policy allows all of {values}, so the CA can impersonate strangers' sites",
            _advise(node, (*suffixes, *networks)),
        )


def _advise(node: NodeState, voiding: tuple[str, ...]) -> Action:
    policy = node.require_key_holder_role().policy
    if policy.host_domain in voiding:
        # The policy must allow the primary's names for as long as it has them.
        return Action("certmesh ca policy set host_domain=-", advice="first rename the hosts")
    narrowed = _drop(node, policy, voiding)
    changed = rules.list_changed_policy_fields(policy, narrowed)
    items = format_policy_items(narrowed)
    settings = shlex.join(f"{key}={value}" for key, value in items if key in changed)
    if len(settings) > TEXT_LENGTH_MAX // 2:
        settings = "names=DOMAINS networks=NETWORKS"
    advice = Sentence(
        t"add the part that you own to this command, and afterward run "
        t"{Command('certmesh ca reissue --narrow')}"
    )
    return Action(f"certmesh ca policy set {settings}", **pack(advice=advice))


def _drop(node: NodeState, policy: Policy, voiding: tuple[str, ...]) -> Policy:
    """Remove `voiding`, except for its private parts and what the key holders need to renew."""
    needed = [san for holder in node.ledger.list_ca_key_holders() for san in holder.sans]
    parts = [
        part
        for part in (*root_limits.PRIVATE_SUBTREES, policy.host_domain, *needed)
        if part not in voiding and any(root_limits.is_within(part, value) for value in voiding)
    ]
    rest = replace(
        policy,
        names=tuple(n for n in policy.names if n.lstrip("*.") not in voiding),
        networks=tuple(network for network in policy.networks if network not in voiding),
    )
    for part in parts:  # one at a time, so that a part which is already covered is left out
        addition = ([part], []) if is_dns_name(part.lstrip("*.")) else ([], [part])
        with suppress(PolicyRefusedError):  # the policy is full
            rest = rules.add_domains_and_networks(rest, *addition)
    return rest
