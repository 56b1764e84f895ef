"""Decide which `.local` names of a service this host announces, and see that they resolve.

The decision is stored, because only now is a person present to learn of a conflict. A machine that
has a name therefore keeps it, also while it reboots, and `status` shows the conflict until a later
command finds the name free.
"""

import contextlib
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING

from msgspec.structs import replace

from broker.cli.commands.cert.services import lockstep
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.lockstep import Stage, Task
from broker.cli.context import CLIContext
from broker.cli.node import local_names, supervisord_conf
from broker.common import path_checks
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.service import ServiceDescription, list_configs
from broker.common.display.name_resolution import NameResolution
from broker.common.mdns.messages import Address
from broker.common.sentences import Sentence
from broker.common.settings.probe_target import TLSProbeTarget, parse_tls_probe_target
from broker.common.text import abbreviate_list
from broker.wire.certificates.local_names import AnnouncedName, is_announceable
from broker.wire.ids import Service
from broker.wire.monitoring.problems import ProblemCode

if TYPE_CHECKING:
    from broker.common.mdns.lookup import Answer

START_TIMEOUT_MS = 20_000
"""The node may have to notice the name, start the announcer, and probe."""
HANDSHAKE_TIMEOUT_S = 2.0
_HTTPS = TLSProbeTarget("tcp", "", 443)


def decide(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription, new: Sequence[str]
) -> Task[ServiceDescription]:
    """Return `config` with the names to announce, among the `new` ones and those that it has."""
    saved = service.read_config() or ServiceDescription(config.label)
    before = saved.announced
    config = replace(config, yielded=saved.yielded)
    if not (wanted := _list_candidates(service, config, new)):
        return replace(config, announced=before)
    kept = [name for name in wanted if name in before]
    config = replace(config, announced=tuple(kept))
    undecided = [name for name in wanted if name not in before]
    answers = None
    if not path_checks.exists(ctx.paths.timer):
        answers = yield from _ask(Stage.LOOK_UP_NAMES, undecided)
    free = [] if answers is None else [name for name in undecided if name not in answers]
    if not local_names.is_on_this_host(config, free):
        return replace(config, announced=(), yielded=())
    others = list_configs(service.directory) if answers else ()
    own = {name for one in others for name in one.announced}
    shared = [n for n, answer in (answers or {}).items() if _may_share(ctx, config, n, answer, own)]
    added = (*free, *sorted(shared))
    if answers is not None:
        config = replace(config, yielded=tuple(_iter_yielded(config.label, answers, shared)))
    # A name that the certificate has lost is harmless, and no reason to call the service changed.
    return replace(config, announced=(*kept, *added) if added else before)


def _ask(stage: Stage, names: Collection[str]) -> Task[dict[str, Answer] | None]:
    return lockstep.together(stage, _ask_once, names)


def _ask_once(ctx: CLIContext, asked: list[Collection[str]]) -> list[dict[str, Answer] | None]:
    """Look up the names of all services together, because a name without an answer takes time."""
    found = local_names.ask(ctx.settings, list(dict.fromkeys(chain.from_iterable(asked))))
    if found is None:
        return [None if names else {} for names in asked]
    return [{name: found[name] for name in names if name in found} for names in asked]


def _iter_yielded(
    label: str, answers: dict[str, Answer], shared: Collection[str]
) -> Iterator[AnnouncedName]:
    """Yield the names that another machine has. One of Avahi on this host leads to the service."""
    for name, answer in sorted(answers.items()):
        if name not in shared and (strangers := local_names.list_strangers(answer)):
            address = str(strangers[0]).partition("%")[0]
            yield AnnouncedName(
                label, name, "taken", address, is_stranger=not answer.is_marked, is_yielded=True
            )


def _list_candidates(
    service: ServiceFiles, config: ServiceDescription, new: Sequence[str]
) -> list[str]:
    leaf = service.read_leaf()
    names = config.source.names if config.source else (*(leaf.names if leaf else ()), *new)
    wanted = list(dict.fromkeys(filter(is_announceable, names)))
    return [] if not wanted or "client" in {config.use, service.read_use()} else wanted


def _may_share(
    ctx: CLIContext, config: ServiceDescription, name: str, answer: Answer, own: Collection[str]
) -> bool:
    """Return whether the name's holder is a service of this mesh, and not Avahi or a stranger."""
    strangers = local_names.list_strangers(answer)
    if not strangers:
        return name in own
    return answer.is_marked and _serves_mesh_certificate(ctx, config, name, strangers[0])


def _serves_mesh_certificate(
    ctx: CLIContext, config: ServiceDescription, name: str, address: Address
) -> bool:
    import ssl  # noqa: PLC0415 (slow import)

    from cryptography import x509  # noqa: PLC0415

    from broker.common.certfiles import chain_check, x509_fields  # noqa: PLC0415
    from broker.common.host.tls_probe import fetch_certificate_chain  # noqa: PLC0415

    targets = (*map(parse_tls_probe_target, config.probes), _HTTPS)
    for target in dict.fromkeys(replace(one, host=str(address)) for one in targets):
        with contextlib.suppress(OSError, *x509_fields.PARSE_ERRORS):
            served = fetch_certificate_chain(target, name, HANDSHAKE_TIMEOUT_S)
            trusted = ssl.create_default_context(cafile=ctx.paths.trust / "ca.pem")
            roots = trusted.get_ca_certs(binary_form=True)
            has_name = name in x509_fields.get_sans(x509.load_der_x509_certificate(served[0]))
            if has_name and chain_check.find_chain_problem(served, roots, wall_clock_s()) is None:
                return True
    return False


def decide_granted(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription, known: Collection[str]
) -> Task[ServiceDescription]:
    """Decide again if the certificate has come with names that were granted beforehand."""
    leaf = service.read_leaf()
    if leaf is None or config.source or set(filter(is_announceable, leaf.names)) <= set(known):
        return config
    decided = yield from decide(ctx, service, config, ())
    if decided != config:
        service.save(decided, service.read_request())
    return decided


def confirm(ctx: CLIContext, service: ServiceFiles) -> Task[list[NameResolution]]:
    """Wait until the LAN has an answer for each announced name, and describe all `.local` names."""
    config = service.read_config()
    leaf = service.read_leaf()
    if config is None or leaf is None or service.read_use() == "client":
        return []
    names = list(filter(is_announceable, leaf.names))
    obstacle = local_names.find_obstacle(ctx.paths) if names else ""
    awaited = set() if local_names.is_ended(ctx.paths, config) else {*config.announced} & {*names}
    until_ms = boottime_ms() + ctx.get_timeout_ms_or_default(START_TIMEOUT_MS)
    answers = yield from _ask(Stage.CONFIRM_NAMES, names)
    while answers is not None and not obstacle and boottime_ms() < until_ms:
        if not (missing := awaited - answers.keys()):
            break
        if (found := (yield from _ask(Stage.CONFIRM_NAMES, missing))) is None:
            break
        answers |= found
    results = local_names.judge(ctx.paths, ctx.settings, config, names, answers)
    return [_explain_delay(ctx, one, obstacle) if one.name in awaited else one for one in results]


def _explain_delay(ctx: CLIContext, result: NameResolution, obstacle: str) -> NameResolution:
    if result.state != "unresolved" or path_checks.exists(ctx.paths.timer):
        return result
    if not obstacle:
        hint = Sentence(t"see {ctx.format_command('logs announcer')}")
        return replace(result, detail="this host has not begun to announce it yet", hint=hint)
    hint = Sentence(
        t"add its section, then run {ctx.format_command('down')} and {ctx.format_command('up')}"
    )
    return replace(result, detail=obstacle, hint=hint)


def print_results(
    ctx: CLIContext, config: ServiceDescription, results: Sequence[NameResolution]
) -> None:
    """Print one line for the announced names, and a warning for each that clients cannot use."""
    announced = [one for one in results if one.state == "resolves" and one.name in config.announced]
    if announced and not ctx.json:
        names = abbreviate_list([one.name for one in announced])
        ctx.screen.line(
            f"this host announces {names} at {announced[0].address}, on its subnet only"
        )
    for one in results:
        if one.state in {"elsewhere", "unresolved"}:
            ctx.screen.report(ProblemCode.NAME_NOT_ANNOUNCED, one.text, one.name)
        elif one.hint and not ctx.json:
            ctx.screen.print_note(t"{one.name}: {one.detail}; {one.hint}")
    is_waiting = any(one.state == "unresolved" and one.name in config.announced for one in results)
    if is_waiting and not ctx.json and supervisord_conf.lacks_program(ctx.paths, Service.ANNOUNCER):
        section = supervisord_conf.render_section(ctx.paths, ctx.settings, Service.ANNOUNCER)
        ctx.screen.print_multiline(section)
