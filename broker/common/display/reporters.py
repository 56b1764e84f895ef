"""Say who would report the CA's failure, and what that has put on a host. No I/O."""

from broker.common import sentences
from broker.common.sentences import FormatCommand, Sentence, Wording
from broker.wire.hosts.roster import KnownAlertSecrets
from broker.wire.monitoring.reporters import ReportersView


def explain_obstacle(
    view: ReportersView, command: FormatCommand = sentences.format_command
) -> Wording:
    """Return why no member reports, and how to change that."""
    obstacles: dict[str, Wording] = {
        "standby": "the standbys have the alert targets",
        "off": Sentence(
            t"members do not get the alert targets; to allow it: {command('notify reporters auto')}"
        ),
        "no_target": Sentence(
            t"no shared target can be reached from another machine; add one with "
            t"{command('notify add')}, or share this host's own: {command('config share')}"
        ),
        "no_event": "the mesh's notify.on lacks problem.raised",
    }
    return obstacles.get(
        view.obstacle,
        "no other host is online, runs this release all the time, and has health.often_off unset; "
        "the first two that do will get the target's URL and secret",
    )


def describe_monitor(
    view: ReportersView, command: FormatCommand = sentences.format_command
) -> Wording:
    return Sentence(
        t"a monitor on another machine can poll {view.monitor_url} for status 200; it must trust "
        t"the root certificate from {command('ca export')}, or skip verification"
    )


def describe_known_secrets(
    host: str, secrets: KnownAlertSecrets, command: FormatCommand = sentences.format_command
) -> Wording:
    """Return which secrets to replace after the loss of a host, or "" if there are none."""
    parts = [
        f"{verb} the URL and secret of the alert target{'s' * (len(kinds) > 1)} {', '.join(kinds)}"
        for verb, kinds in (("knew", secrets.known), ("may have known", secrets.possible))
        if kinds
    ]
    if not parts:
        return ""
    return Sentence(
        t"{host} {', and '.join(parts)}; if its disk is not in safe hands, replace them at the "
        t"receiver, then run: {command('notify add KIND URL --replace')}"
    )
