"""Read sentences that are stored without their parts.

This is the only module that may search or cut text that certmesh wrote.
The wording here is frozen, because journals and other nodes
already have it. New code passes a code or a field, and comes here only if that is missing.
"""

import re
from collections.abc import Callable, Iterator

from broker.common import sentences
from broker.common.sentences import THIS_HOST, CommandSpan, Sentence

# Errors and hints


def strip_hint(detail: str, hint: str) -> str:
    """Return the cause in a report of 0.6.0 or earlier, which has only `cause (hint)`."""
    return detail.replace(f" ({hint})", "") if hint else detail


def strip_source_remedy(detail: str, cause: str, remedy: str) -> str:
    """Return the cause in a report of 0.6.0 or earlier whose only fault is that of its source."""
    return cause if detail == f"{cause}; {remedy}" else detail


def strip_host(hint: str, host: str) -> str:
    """Remove the `on HOST: ` with which another node may have begun a hint."""
    return hint.removeprefix(f"on {host}: ")


def quotes_name(refusal: str, name: str) -> bool:
    """Return whether a stored refusal of the CA is about `name`, if it lists no names."""
    return repr(name) in refusal


def includes(stored: str, part: str) -> bool:
    """Return whether a stored or older message already says `part`."""
    return part in stored


# Advice for one command, as `cert apply` repeats it for a file

_REFUSAL_PHRASES = (
    r"(?:;|, so) nothing was changed|; correct that, and repeat this command$"
    r"|(?:,? and|; then) repeat this command(?=$|[;:])"
)
_EDIT = (
    r"(?:\b(?:run|use):? )?(?:sudo )?certmesh (?:--home \S+ )?cert edit (?P<label>\S+) "
    r"--(?P<name>[a-z\d-]+)(?: (?P<quote>'?)(?P<value>[^\s',;]+)(?P=quote))?(?=$|[,;])"
)
_GIVEN_TO_EDIT = r"give --(?P<name>[a-z-]+) to cert edit (?P<label>[\w.-]+)(?P<value>)"
_OPTION = (
    r"(?P<command>\b(?:cert (?:add|edit|guard)|certmesh|systemctl|docker|podman) [^,;]*)"
    r"|(?<!\S)--(?P<name>[a-z\d-]+)"
    r"(?: (?P<value>(?:[A-Z\d\[/]|[a-z\d.-]+:\S)[^\s,;]*|(?:none|everyone|nginx|caddy)\b))?"
)


def strip_refusal_phrases(text: Sentence) -> Sentence:
    """Remove what a refusal with many causes says once: nothing has changed, and to try again."""
    return _substitute(text, _REFUSAL_PHRASES, lambda _: "")


def replace_edits(text: Sentence, describe: Callable[[str, str, str], str]) -> Sentence:
    """Replace each `cert edit LABEL --NAME VALUE`, unless `describe` returns "" for those three."""
    for pattern in (_EDIT, _GIVEN_TO_EDIT):
        text = _substitute(
            text, pattern, lambda m: describe(m["label"], m["name"], m["value"] or "") or None
        )
    return text


def replace_options(text: Sentence, describe: Callable[[str, str], str]) -> Sentence:
    """Replace each `--NAME VALUE` outside a command, unless `describe` returns "" for those two."""

    def replace(match: re.Match[str]) -> str | None:
        if match["command"] or any(c.start <= match.start() < c.end for c in text.commands):
            return None
        return describe(match["name"], match["value"] or "") or None

    return _substitute(text, _OPTION, replace)


def _substitute(
    text: Sentence, pattern: str, replace: Callable[[re.Match[str]], str | None]
) -> Sentence:
    """Keep the marks of all other commands. A match stays if `replace` returns None."""
    parts = []
    position = 0
    for match in re.finditer(pattern, text.text):
        if (replacement := replace(match)) is not None:
            parts += [_slice(text, position, match.start()), Sentence(replacement)]
            position = match.end()
    return sentences.join("", (*parts, _slice(text, position, len(text))))


def _slice(text: Sentence, start: int, end: int) -> Sentence:
    spans = (c._replace(start=c.start - start, end=c.end - start) for c in text.commands)
    return Sentence(text.text[start:end], spans)


# Commands in a text that is stored, or that comes from release 0.6.0 or earlier

COMMAND_NAMES = (
    "access|acme|approval|audit|backup|bugreport|ca|cert|completion|config|dashboard|device|doctor|"
    "down|drill|enrollment|events|hook|host|init|invite|join|leave|ledger|login|logs|notify|open|"
    "peers|person|ps|reload|restart|review|service|ssh|standby|status|sync|token|trust|up|version|"
    "worker|"
    "guest|member"  # former names
)
"""All commands but `demo`, which needs neither a node nor root."""
UNNAMED_HOST = "another host"

# `re` compiles these on first use, so a text without a command does not pay for them.
_START = (
    r"(?<![^\s`(])(?<!-u )(?:sudo (?:-u \S+ )?|doas )?"
    rf"certmesh (?=--home |--node |(?:{COMMAND_NAMES})(?![\w-]))"
)
_OTHER_START = r"\bsudo (?=[/\w])"
_QUOTED = r"""(?<!\w)(?:"[^"\n]*"|'[^'\n]*')(?!\w)"""
_ARGUMENTS = r"(?:(?![,;:.](?:\s|$))[^`()\n])*"
_REST = rf"(?P<arguments>{_ARGUMENTS})(?:, on (?P<host>(?:the |this )?[\w.-]*\w)(?=$|;|\)))?"
_LABEL = r"(?:^\s*|[:,.] +|  |\(|\b(?:run|then|or) )[Oo]n (?P<host>[^,:]+): +"
_HOST_BEFORE = (
    r"(?:^\s*|[:,.] +|  |\(|\b(?:run|then|or|this) )[Oo]n (?P<host>[^,:]+)[,:]"
    r"|\bthere\b(?! is| are)|\bon (?:the CA|the primary|that|each)\b"
)
_HOST_AFTER = rf"{_ARGUMENTS}?[`,]?(?: \w+)? (?:on (?P<host>(?:this )?[\w.-]*\w)|there\b)"


def read_commands(text: str) -> Sentence:
    """Find the commands in a text that has lost their spans, or never had any.

    A command is `certmesh` and then one of `COMMAND_NAMES`, `--home` or `--node`, or any program
    after `sudo`. It begins a word, and runs to the next punctuation, backtick or parenthesis. Text
    in quotes is not a command, and neither is a path such as `/usr/bin/certmesh sync`.

    `COMMAND, on HOST` applies to one command. `on HOST: ` applies until the next such label or
    semicolon, and at the start of a text also to the commands that name no other host.
    """
    spans = [span for span, _ in _iter_commands(text)]
    limits = [*(span.start for span in spans), len(text)][1:]
    return Sentence(
        text,
        (
            span if span.end <= limit else span._replace(end=limit, is_host_after=False)
            for span, limit in zip(spans, limits, strict=True)
        ),
    )


def name_host(text: str, host: str) -> str:
    """Put `on HOST: ` before the first command of each clause that names no other host."""
    parts = []
    position = 0
    named_clause = None
    for span, is_own in _iter_commands(text):
        before = text[: span.start]
        clause = before.count("; ")
        if is_own and span.host in {"", *THIS_HOST} and clause != named_clause:
            named_clause = clause
            tick = "`" if before.endswith("`") else ""
            lead = before.removesuffix(tick or f"on {span.host}: ")
            parts += [lead[position:], f"on {host}: {tick}"]
            position = span.start
    return "".join(parts) + text[position:]


def _iter_commands(text: str) -> Iterator[tuple[CommandSpan, bool]]:
    """Yield each command, and whether it is certmesh's. A span may run into the next one."""
    if "certmesh " not in text and "sudo " not in text:
        return
    for found in re.finditer(f"{_QUOTED}|(?P<own>{_START})|(?P<other>{_OTHER_START})", text):
        before = text[: found.start()]
        is_noun = re.search(r"\b(?:a|the) \Z", before)  # as in `not a certmesh backup`
        if not found.lastgroup or is_noun:
            continue
        after = text[found.end() :]
        rest = re.match(_REST, after)
        assert rest is not None, "the pattern matches an empty string"
        host = rest["host"] or _find_host(before, after)
        end = found.end() + len(rest["arguments"])
        yield CommandSpan(found.start(), end, host, bool(rest["host"])), bool(found["own"])


def _find_host(before: str, after: str) -> str:
    """Return the host that the text on either side of a command names, or ""."""
    clause = before.rpartition("; ")[2]
    label = next(reversed(list(re.finditer(_LABEL, clause))), None)
    host = infer_command_host(clause[label.end() if label else 0 :], after)
    if not host and label:
        host = label["host"]
    sender = re.match(r"on (?P<host>[\w.-]+): ", before)  # a whole message from another host
    return sender["host"] if sender and host in {"", *THIS_HOST} else host


def infer_command_host(before: str, after: str) -> str:
    """Return the host that a hint of 0.6.0 or earlier names in the prose around a command."""
    places = [*re.finditer(_HOST_BEFORE, before), re.match(_HOST_AFTER, after)]
    place = next(filter(None, reversed(places)), None)
    return "" if place is None else place["host"] or UNNAMED_HOST


# Probes and reports of 0.6.0 and earlier. Those releases read the same words in ours.

CONNECTION_REFUSED = "refused the connection"
OMITS_STANDBY = "does not resolve to it"
"""How a standby reports that the CA's name lacks its record."""


# The evidence of a promotion in the journal

PLANNED_EVIDENCE = "planned switchover"
ASSESSED = "; checked for a gap"
"""Ends the evidence of a restore or a rollback, unless its release recorded no gaps."""
UNWITNESSED = "not confirmed by another host"


def is_planned(evidence: str) -> bool:
    return evidence.startswith(PLANNED_EVIDENCE)


def is_assessed(evidence: str) -> bool:
    return evidence.endswith(ASSESSED)


def is_witnessed(evidence: str) -> bool:
    return UNWITNESSED not in evidence


# The reason of a revocation in the journal

MERGE_REASON_PREFIX = "merge: "
"""Marks a revocation by a merge. The host is not at fault and may be told why."""
NAME_LOST_REASONS = {
    "restored": "the primary {host} was restored from a backup",
    "hostname": "another host called {host} was enrolled before it",
}
"""Why a journal merge gave a host's name to another host, keyed by merge rule."""
NAME_TAKEN_REASON = "another machine is called {host} now"
"""An operator enrolled another host under the same name."""
SERVICE_REMOVED_REASON = "it was removed from {host}"


def is_from_merge(reason: str) -> bool:
    return reason.startswith(MERGE_REASON_PREFIX)


def says_name_is_taken(host: str, text: str) -> bool:
    """Match a stored revocation, or the error of an older release that sends no reason."""
    phrases = (NAME_TAKEN_REASON, *NAME_LOST_REASONS.values())
    return any(phrase.format(host=host) in text for phrase in phrases)


def says_service_was_removed(host: str, reason: str) -> bool:
    return reason == SERVICE_REMOVED_REASON.format(host=host)


# Other stored text

CHANGE_COUNT_MARKER = "; changes before that were not written down: "
RESOLVED = "resolved:"
"""Begins the detail of a recovery that lists the events it ends."""
_CONFLICT_SIDE = re.compile(r"(?:member ([0-9a-f]+) \(.*\), )?by (\S+) in term \d+, row \d+")
_CRL_RESULTS = {
    "has an outdated": "outdated",
    "admits": "admits_revoked",
    "answers": "same_error",
    "refuses": "refuses_valid",
}
_CRL_FAULT = re.compile(rf"(?:(\S+) at )?(\S+:([0-9]{{1,5}})) ({'|'.join(_CRL_RESULTS)})")


def strip_change_count(detail: str) -> str:
    """Remove the count of unjournaled changes from a deployment's detail."""
    return detail.partition(CHANGE_COUNT_MARKER)[0]


def resolves_event(detail: str, event: str) -> bool:
    """Return whether a stored recovery ends `event`. One that lists no events ends any."""
    return event in detail or not detail.startswith(RESOLVED)


def parse_conflict_side(text: str) -> tuple[str, str] | None:
    """Return the node and the member ID, if any, of a conflict's side that is stored as text."""
    found = _CONFLICT_SIDE.search(text)
    return None if found is None else (found[2], found[1] or "")


def parse_crl_fault(text: str) -> tuple[str, str, int, str] | None:
    """Return the name, address, port and result of a CRL test that release 0.4.0 stored."""
    found = _CRL_FAULT.match(text)
    if found is None:
        return None
    name, address, port, phrase = found.groups("")
    return name, address, int(port), _CRL_RESULTS[phrase]


# Commands


def state_audience(command: str) -> str:
    """Complete a `cert add` from release 0.7.0, in which a site without `--allow` was open."""
    if "cert add " not in command or " --allow " in command:
        return command
    return re.sub(r" --backend \S+", r"\g<0> --allow everyone", command, count=1)
