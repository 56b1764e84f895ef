"""`cert add --container`: find the container, choose defaults from it, and check its mounts."""

import json
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import click
from msgspec.structs import replace

from broker.cli.commands.cert.services import certs, container_user
from broker.cli.commands.cert.services.presets import Instructions
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import root_helper
from broker.common import path_checks
from broker.common.deploy import container_lookup, containers, units
from broker.common.deploy.containers import Container, PublishedPort
from broker.common.deploy.messages import Destination
from broker.common.deploy.service import ServiceDescription
from broker.common.duration import Duration
from broker.common.errors import ConflictError, ForbiddenError
from broker.common.host import container_program, listeners
from broker.common.sentences import Sentence, Wording, with_sudo
from broker.common.settings.probe_target import LOCAL_HOST, parse_tls_probe_target

RESTART_WAIT = Duration.parse("2m")
SELINUX = Path("/sys/fs/selinux/enforce")
_NAME = re.compile(r"(?:(docker|podman):)?([A-Za-z0-9][A-Za-z0-9_.-]{0,252})")


def fill_in(
    ctx: CLIContext, entered: ServiceDescription, preset: str | None
) -> tuple[ServiceDescription, Container]:
    """Inspect the container, and add the settings that follow from it."""
    if preset or entered.unit or entered.run_as:
        raise click.UsageError(
            "--container cannot be used with --for, --reload, --restart or --run-as; it restarts "
            "the container, or runs COMMAND in it"
        )
    engines, name = _parse_name(entered.container)
    command = entered.command
    certs.check_label(entered.label)
    with run_as_root_if_started_as_root() as is_root:
        if not is_root:
            raise ForbiddenError(
                f"only root can let this host reload the container {name}",
                hint="repeat the command with sudo on the container's host; for rootless Docker "
                "or Podman, follow the manual's recipe for rootless Podman",
            )
        recorded = _read_description(ctx, entered.label)
        engine, container = container_lookup.find(engines, name, recorded)
        if not command:
            _require_restartable(engine, container)
        probes = tuple(dict.fromkeys(_locate_probe(container, url) for url in entered.probes))
        if not command:
            _require_fixed_ports(container, probes)
        if entered.user:
            user = container_user.resolve(engine, container, entered.user)
        else:
            program = _find_program(container, probes)
            user = container_user.choose(engine, container, program, recorded)
    config = replace(entered, container=container.plain_name, engine=engine, restart=not command)
    config = replace(config, root_command=command, command=(), user=user, probes=probes)
    if not command:
        config = replace(config, hook_timeout_ms=config.hook_timeout_ms or RESTART_WAIT.ms)
        if probes:
            config = replace(config, probe_wait_ms=config.probe_wait_ms or RESTART_WAIT.ms)
    return config, container


def find(ctx: CLIContext, entered: ServiceDescription) -> tuple[str, Container]:
    """Return the engine and the container that `--container` names. Call this as root."""
    engines, name = _parse_name(entered.container)
    return container_lookup.find(engines, name, _read_description(ctx, entered.label))


def keep_owner(
    config: ServiceDescription, previous: ServiceDescription, container: Container
) -> ServiceDescription:
    """Keep a repeated line from giving the key to a user to whom it did not give it before."""
    if previous.container and container_user.is_plain_default(container, previous.user):
        return replace(config, user=previous.user)
    return config


def keep_addresses(
    config: ServiceDescription, previous: ServiceDescription, container: Container
) -> ServiceDescription:
    """Probe each port at its known address while the engine cannot say where it is published."""
    is_located = container.state.status == "running" or container.published_ports
    if is_located or previous.container != config.container:
        return config
    known = {one.port: one.host for one in map(parse_tls_probe_target, previous.probes)}
    probes = []
    for url in config.probes:
        target = parse_tls_probe_target(url)
        if target.host == LOCAL_HOST and target.port in known and url not in previous.probes:
            probes.append(replace(target, host=known[target.port]).url)
        else:
            probes.append(url)
    return replace(config, probes=tuple(dict.fromkeys(probes)))


def _parse_name(text: str) -> tuple[tuple[str, ...], str]:
    """Return the engines to ask, and the name."""
    if not (match := _NAME.fullmatch(text)):
        raise click.UsageError(f"--container takes NAME, docker:NAME or podman:NAME, not {text!r}")
    return ((match[1],) if match[1] else containers.ENGINES), match[2]


def _read_description(ctx: CLIContext, label: str) -> Destination:
    helper = root_helper.find(ctx.home)
    recorded = helper.read_description(label) if helper else None
    return recorded or Destination()


def _locate_probe(container: Container, url: str) -> str:
    """Move a target on loopback to the address at which the container offers its port."""
    target = parse_tls_probe_target(url)
    if target.host != LOCAL_HOST:
        return url
    if container.host_config.network_mode == "host" and not target.is_loopback_only:
        return replace(target, host=listeners.choose_address(target.port, target.host)).url
    published = [one for one in container.published_ports if one.port == target.port]
    if not published or any(one.is_on_loopback for one in published):
        return url
    return replace(target, host=published[0].address).url


def _find_program(container: Container, probes: Sequence[str]) -> container_program.Process | None:
    inner = {one.port: one.inner_port for one in container.published_ports}
    ports = [parse_tls_probe_target(url).port for url in probes] or list(inner)
    return container_program.find(container.state.pid, {inner.get(port, port) for port in ports})


def _require_restartable(engine: str, container: Container) -> None:
    name = container.plain_name
    try:
        if unit := containers.find_unit(container):
            hint = containers.advise(engine, container, unit)
            raise ConflictError(f"systemd manages the container {name}", hint=hint)
    except units.ReloadError as error:
        raise ConflictError(
            f"cannot tell whether systemd manages the container {name}: {error}",
            hint="try again, or add a COMMAND that reloads it",
        ) from None


def _require_fixed_ports(container: Container, probes: Sequence[str]) -> None:
    """Refuse a restart after which the probe, like the clients, would find nothing at its port."""
    if moving := _find_moving_port(container, probes):
        raise ConflictError(
            f"a restart may move the port {moving.port} of {container.plain_name}, because its "
            "engine chooses that port",
            hint=f"publish it as {moving.port}:{moving.inner_port} and recreate the container, or "
            "add a COMMAND that reloads it",
        )


def _find_moving_port(container: Container, probes: Sequence[str]) -> PublishedPort | None:
    ports = {parse_tls_probe_target(url).port for url in probes}
    return next((one for one in container.moving_ports if one.port in ports), None)


def build_instructions(config: ServiceDescription, container: Container) -> Instructions:
    """Return the Compose lines that the container lacks. They are empty if its mounts are right."""
    if not container.id:
        return Instructions("")
    with run_as_root_if_started_as_root():
        files = container.list_mounted_files(config.place)
        if not files and container.find_directory(config.place):
            return Instructions("")
    problem = (
        f"mounts {', '.join(files)} singly, and would keep the old files after a renewal. Mount "
        "the directory instead"
        if files
        else "does not mount the directory. Add it"
    )
    # `z` relabels the directory, which could lock other programs out of one that existed before.
    mode = "ro,z" if config.created and path_checks.exists(SELINUX) else "ro"
    volume = json.dumps(
        f"{config.place}:{config.place}:{mode}".replace("$", "$$"), ensure_ascii=False
    )
    return Instructions(
        f"the container {config.container} {problem}, with these Compose lines or with -v. Have "
        "the program read fullchain.pem and key.pem there, and recreate the container.",
        settings=f"volumes:\n  - {volume}\n",
    )


def print_notes(ctx: CLIContext, config: ServiceDescription, container: Container) -> None:
    """Say what will happen to the container, before the command waits for its port."""
    name = config.container
    notes: list[Wording] = []
    if container.state.status not in {"running", "restarting"}:
        notes.append(f"{name} is not running, and renewals will not start it")
    if container.id:
        with run_as_root_if_started_as_root():
            program = _find_program(container, config.probes)
            inside = container.find_directory(config.place)
            notes.append(_describe_restart(ctx, config, container, program))
            notes.append(container_user.describe_doubt(ctx, config, program))
        if inside not in {"", config.place}:
            notes.append(f"in {name}, the files are in {inside}")
        if moving := _find_moving_port(container, config.probes):
            notes.append(
                f"the port {moving.port} may move when {name} restarts, and the probe would then "
                f"fail; publish it as {moving.port}:{moving.inner_port}"
            )
        notes.append(_describe_unprobed_ports(config, container))
    for note in filter(None, notes):
        ctx.screen.print_note(note)


def _describe_restart(
    ctx: CLIContext,
    config: ServiceDescription,
    container: Container,
    program: container_program.Process | None,
) -> Wording:
    if not config.restart:
        return ""
    names = [config.container, *containers.list_replicas(config.destination, container)]
    text: Wording = f"each new certificate restarts {', '.join(names)}"
    if users := containers.list_network_users(config.engine, container):
        text += f", and what uses its network: {', '.join(one.plain_name for one in users)}"
    if program and (command := container_program.suggest_reload(program)):
        edit = ctx.format_command(f"cert edit {config.label}")
        text += Sentence(
            t"; to reload {program.name} instead, run: {with_sudo(edit)} -- {shlex.join(command)}"
        )
    return text


def _describe_unprobed_ports(config: ServiceDescription, container: Container) -> str:
    published = {one.port for one in container.published_ports}
    targets = map(parse_tls_probe_target, config.probes)
    if not published or any(one.port in published or one.host != LOCAL_HOST for one in targets):
        return ""
    ports = ", ".join(map(str, sorted(published)))
    return f"{config.container} publishes {ports}; give its TLS port with --probe"
