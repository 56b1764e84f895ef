"""Generate the tables in the docs from the code.

Run `python -m contrib.generate.documents` to update them.
"""

import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import get_args

from bench import report
from broker.cli import cached_completion
from broker.common.display import vocabulary
from broker.common.settings.sections import FailoverSettings
from broker.common.units import Millis
from broker.server.handlers import HANDLERS
from broker.server.rules.failover_election.inputs import ElectionTiming, LastPrimaryContact
from broker.server.rules.failover_election.phases import ROLES, TRANSITIONS, Phase, TransitionReason
from broker.wire.authority.profiles import PROFILES
from broker.wire.ids import Service
from broker.wire.journal.facts import AnyFact
from broker.wire.messages import AnyEvent, AnyRequest
from contrib.generate import contacts, figures, monitoring, presets, problems, reference
from contrib.generate.completions import render_completion_table
from contrib.generate.markdown_tables import (
    get_docstring_first_line,
    read_enum_member_docstring,
    render_markdown_table,
    replace_sections,
    tag,
)
from tests.support.allowed import ALLOWED, EVERYONE

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
GENERATED_PAGES = (
    DOCS / "reference" / "failover.md",
    DOCS / "reference" / "security.md",
    DOCS / "reference" / "metrics.md",
    *(
        DOCS / "reference" / f"{name}.md"
        for name in ("commands", "errors", "problems", "services", "settings", "states")
    ),
    DOCS / "reference" / "performance.md",
    DOCS / "contributing" / "benchmarks.md",
    DOCS / "contributing" / "phases.md",
    DOCS / "guides" / "install.md",
    DOCS / "guides" / "troubleshooting.md",
    DOCS / "CONTRIBUTING.md",
    DOCS / "SECURITY.md",
    ROOT / "README.md",
    ROOT / "tests" / "broker" / "wire" / "messages.md",
    ROOT / "tests" / "system" / "rights" / "permissions.md",
)
"""The pages that contain generated sections."""


def get_doc_section_generators(page: str) -> dict[str, Callable[[], str]]:
    """Map each section marker to its generator. `page` is the page's current text."""
    return {
        "shared-options": reference.render_global_options,
        "commands": reference.render_command_index,
        "exits": reference.render_exit_statuses,
        "settings": lambda: reference.settings(page),
        "requests": _render_requests_table,
        "rights-sockets": _render_permissions_table,
        "rights-forwarded": _render_forwardable_requests,
        "events": lambda: reference.render_wire_message_table(get_args(AnyEvent), "Event"),
        "facts": lambda: reference.render_wire_message_table(get_args(AnyFact), "Fact"),
        "errors": reference.errors,
        "certificate-states": lambda: _render_states_table(vocabulary.CERTIFICATES),
        "deployment-states": lambda: _render_states_table(vocabulary.DEPLOYMENTS),
        "member-states": lambda: _render_states_table(vocabulary.MEMBERS),
        "person-states": lambda: _render_states_table(vocabulary.PEOPLE),
        "process-states": lambda: _render_states_table(vocabulary.PROCESSES),
        "standby-states": lambda: _render_states_table(vocabulary.STANDBYS),
        "phase-states": _render_election_phases,
        "problems": problems.render_problems,
        "phases": _render_election_transitions,
        "timeline": _render_failover_timeline,
        "presets": presets.render_table,
        "profiles": _render_profiles_table,
        "metrics": monitoring.render_metrics_table,
        **figures.get_generators(),
        **contacts.get_generators(),
    }


def regenerate_doc_page(text: str) -> str:
    """Return the page with its generated sections updated, but never with a mixture of figures."""
    generators = get_doc_section_generators(text)
    if figures.describe_mixture(report.read()):
        for name in figures.get_generators():
            del generators[name]
    return replace_sections(text, generators)


def _render_states_table(table: vocabulary.Table) -> str:
    rows = ((label.word, f"`{state}`", label.meaning) for state, label in table.items())
    return render_markdown_table(("State", "JSON", "Meaning"), rows)


def _render_requests_table() -> str:
    rows = (
        (
            f"`{tag(kind)}`",
            _format_allowed_senders(kind),
            reference.render_message_fields(kind),
            get_docstring_first_line(kind),
        )
        for kind in get_args(AnyRequest)
    )
    return render_markdown_table(("Request", "Allowed senders", "Fields", "Meaning"), rows)


def _render_permissions_table() -> str:
    """Return the table of requests that each service and a remote worker may send."""
    services = sorted(Service, key=lambda service: service.value)
    columns = ("Request", *(service.value for service in services), "machine")
    return render_markdown_table(
        columns, (_build_permissions_table_row(kind, services) for kind in get_args(AnyRequest))
    )


def _render_forwardable_requests() -> str:
    kinds = (kind for kind, declared in HANDLERS.items() if declared.is_forwardable)
    return textwrap.fill(
        ", ".join(sorted(f"`{tag(kind)}`" for kind in kinds)), 120, break_on_hyphens=False
    )


def _build_permissions_table_row(kind: type, services: list[Service]) -> tuple[str, ...]:
    allowed = {service for service, kinds in ALLOWED.items() if kind in kinds}
    machine = Service.REMOTE_RENEWAL in allowed
    if kind not in EVERYONE:
        allowed.discard(Service.REMOTE_RENEWAL)
    cells = (*(service in allowed for service in services), machine)
    return (f"`{tag(kind)}`", *("yes" if cell else "" for cell in cells))


def _format_allowed_senders(kind: type) -> str:
    allowed = sorted(service.value for service, kinds in ALLOWED.items() if kind in kinds)
    return "everyone" if len(allowed) == len(Service) else ", ".join(allowed)


def _render_election_phases() -> str:
    rows = (
        (f"`{phase.value}`", ROLES[phase], read_enum_member_docstring(Phase, phase))
        for phase in Phase
    )
    return render_markdown_table(("Phase", "Role", "Meaning"), rows)


def _render_election_transitions() -> str:
    phases = ((phase.value, _list_exits(phase)) for phase in Phase)
    causes = (
        (cause.value, read_enum_member_docstring(TransitionReason, cause))
        for cause in TransitionReason
    )
    return "\n\n".join(
        [
            render_markdown_table(("Phase", "Next phase (cause)"), phases),
            render_markdown_table(("Cause", "Meaning"), causes),
        ]
    )


def _list_exits(phase: Phase) -> str:
    """List the phases that can follow this one, each with its causes."""
    causes: dict[Phase, list[str]] = {}
    for cause, after in TRANSITIONS[phase].items():
        causes.setdefault(after, []).append(cause.value)
    return "<br>".join(f"**{after.value}** ({', '.join(why)})" for after, why in causes.items())


def _render_failover_timeline() -> str:
    """Return the failover timeline, computed with the election's own timeouts."""
    failover = FailoverSettings()
    timing = ElectionTiming(failover.tick.ms, failover.grace.ms, failover.stagger.ms)
    silence = LastPrimaryContact(Millis(0))
    takeovers_ms = [silence.compute_takeover_timeout_ms("x", timing, ahead) for ahead in range(3)]
    moments = [
        (0, "last heartbeat from the primary"),
        (timing.suspect_primary_after_ms, "standbys enter `suspecting` and log it"),
        (takeovers_ms[0], "the first standby takes over in a new term"),
        (takeovers_ms[1], "the second standby takes over, if the first is down"),
        (takeovers_ms[2], "the third standby takes over, if both are down"),
    ]
    scale = 2
    lines = [f"{at // 1000:>4} s  {'─' * (at // 1000 // scale)}● {label}" for at, label in moments]
    fence_s = timing.process_pause_threshold_ms / 1000
    settle_s = timing.primary_recheck_timeout_ms / 1000
    note = f"A primary that was paused or down for over {fence_s:g} s spends up to {settle_s:g} s"
    return "\n".join(
        [
            "```",
            *lines,
            "```",
            "",
            f"{note} checking whether it was replaced before it serves again.",
        ]
    )


def _render_profiles_table() -> str:
    labels = {
        "TOTP enrollment requires approval": "approval",
        "Decisions require a named operator": "operator_required",
        "Unattended unlock is allowed": "unattended",
    }
    rows = [
        f"| {label} | "
        f"{' | '.join(_format_yes_no(getattr(row, key)) for row in PROFILES.values())} |"
        for label, key in labels.items()
    ]
    heading = f"| | {' | '.join(f'`{name}`' for name in PROFILES)} |"
    return "\n".join([heading, "|---" * (len(PROFILES) + 1) + "|", *rows])


def _format_yes_no(answer: object) -> str:
    return "yes" if answer else "no"


if __name__ == "__main__":
    if refusal := figures.describe_mixture(report.read()):
        sys.stderr.write(f"{refusal}\n")
    for document in GENERATED_PAGES:
        document.write_text(regenerate_doc_page(document.read_text()))
    Path(cached_completion.TABLE).write_text(render_completion_table())
