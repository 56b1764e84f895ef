"""Generate a node's supervisord.conf from the packaged template and the node's settings.

`[pool]` sets the process counts, and `[notify]` and `[listen]` decide whether the notification and
ACME programs start at once or are left to the watchdog. The first line marks the file as generated.
A file without that line belongs to the user and is never changed.
"""

import re
import shlex
import sys
from pathlib import Path

import broker.common.runtime
from broker.cli.node.build_id import compute_build_id
from broker.common import path_checks
from broker.common.errors import SettingsError
from broker.common.runtime.files import write_atomic
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.settings.users import get_account_name_for_program
from broker.wire.ids import Service
from broker.wire.processes.watchdog import (
    EXTRA_GROUP_SUFFIX,
    ON_DEMAND_GROUPS,
    get_service_name_for_process_group,
)

SUPERVISORD_CONF = "supervisord.conf"
SETTINGS_FILE = "certmesh.toml"
GENERATED_MARKER = "; certmesh writes this file at every `certmesh up`, from certmesh.toml."
GENERATED_HEADER = f"""{GENERATED_MARKER}
; Its [pool], [notify] and [listen] sections decide what runs. To keep your edits, delete line 1.
;
"""
_ON_DEMAND = "; Started by the watchdog when it is needed.\nautostart=false\n"
_SECTION = re.compile(r"^(?=\[)", re.MULTILINE)
_SPECIAL = re.compile(r"[^\w/.,:@+=~-]")
_COMMENT = re.compile(r"\s[;#]")
_HEADING = re.compile(r"\[program:([\w-]+)\]")


def write_supervisord_conf(paths: Paths, settings: Settings) -> bool:
    """Write supervisord.conf unless the user manages it; return whether it changed.

    Raises:
        SettingsError: The home path cannot be represented in supervisord.conf.
    """
    rendered = _render_for_home(paths, settings)
    try:
        existing = paths.supervisord.read_text(encoding="utf-8")
    except FileNotFoundError:
        existing = ""
    if existing == rendered or (existing and not existing.startswith(GENERATED_MARKER)):
        return False
    write_atomic(paths.supervisord, rendered.encode())
    return True


def find_changed_program_groups(paths: Paths, settings: Settings) -> set[str]:
    """Return the program groups that `write_supervisord_conf` would add, change or remove."""
    if not is_supervisord_conf_generated(paths):
        return set()
    existing = _SECTION.split(paths.supervisord.read_text(encoding="utf-8"))
    rendered = _SECTION.split(_render_for_home(paths, settings))
    return {
        heading[1] for section in {*existing} ^ {*rendered} if (heading := _HEADING.match(section))
    }


def _render_for_home(paths: Paths, settings: Settings) -> str:
    config = render_supervisord_conf(settings)
    if paths.is_rehearsal:
        config = "".join(filter(_is_needed_in_rehearsal, _SECTION.split(config)))
    return _expand_here_placeholder_to_home(config, paths.home)


def _is_needed_in_rehearsal(section: str) -> bool:
    """The watchdog is an event listener, so its section is not a program's."""
    heading = _HEADING.match(section)
    return heading is None or heading[1] in {"broker", Service.CONSOLE}


def _expand_here_placeholder_to_home(config: str, home: Path) -> str:
    """Replace `%(here)s` with the escaped home path if the path has special characters.

    supervisord splits commands like a shell and expands `%(...)s`, including in the path that it
    substitutes itself. Log file names are expanded twice, so their `%` signs are escaped twice.
    """
    path = str(home)
    if not _SPECIAL.search(path):
        return config
    if _COMMENT.search(path) or not path.isprintable():
        raise SettingsError(
            f"the path {path!r} cannot be used in {SUPERVISORD_CONF}",
            hint="choose a directory whose path has no ;, # or line breaks",
        )
    once = path.replace("%", "%%")
    twice = path.replace("%", "%%%%")
    quoted = shlex.quote(f"{path}/{SETTINGS_FILE}").replace("%", "%%")
    config = config.replace(f"%(here)s/{SETTINGS_FILE}", quoted)
    config = config.replace("stdout_logfile=%(here)s", f"stdout_logfile={twice}")
    return config.replace("%(here)s", once)


def is_supervisord_conf_generated(paths: Paths) -> bool:
    """Return whether supervisord.conf starts with the marker line for generated files.

    Callers cannot rely on having just rewritten the file: an earlier command may have written it
    and been killed before it reloaded supervisord.
    """
    try:
        return paths.supervisord.read_bytes().startswith(GENERATED_MARKER.encode())
    except FileNotFoundError:
        return False


def find_missing_programs(paths: Paths, settings: Settings) -> tuple[str, ...]:
    """Return the optional programs that the settings enable but a custom supervisord.conf lacks."""
    if is_supervisord_conf_generated(paths):
        return ()
    present = set(_HEADING.findall(paths.supervisord.read_text(encoding="utf-8")))
    required = {Service.REMOTE_RENEWAL.value} if settings.pool.remote_renewal else set()
    return tuple(sorted(required.union(_list_enabled_groups(settings)) - present))


def lacks_program(paths: Paths, service: Service) -> bool:
    """Return whether the user keeps a supervisord.conf that has no section for a program."""
    try:
        config = paths.supervisord.read_text(encoding="utf-8")
    except OSError, UnicodeDecodeError:
        return False
    return not config.startswith(GENERATED_MARKER) and service not in _HEADING.findall(config)


def render_section(paths: Paths, settings: Settings, service: Service) -> str:
    """Return a program's section, for a supervisord.conf that the user keeps."""
    sections = _SECTION.split(_render_for_home(paths, settings))
    return next(one for one in sections if one.startswith(f"[program:{service}]")).strip()


def _list_enabled_groups(settings: Settings) -> set[str]:
    """Return those of `ON_DEMAND_GROUPS` that the settings need."""
    acme = {Service.ACME.value, Service.VALIDATOR.value} if settings.listen.acme else set()
    return acme | ({Service.NOTIFY.value} if settings.notify.configured_target_names else set())


def list_groups_started_by_watchdog(paths: Paths) -> tuple[str, ...]:
    """Return the programs that supervisord.conf leaves to the watchdog to start."""
    try:
        sections = _SECTION.split(paths.supervisord.read_text(encoding="utf-8"))
    except OSError, UnicodeDecodeError:
        return ()
    headings = (_HEADING.match(section) for section in sections if _ON_DEMAND in section)
    return tuple(heading[1] for heading in headings if heading)


def render_supervisord_conf(settings: Settings) -> str:
    """Render supervisord.conf for a node with these settings."""
    counts = {
        Service.RENEWAL: settings.pool.renewal,
        Service.GATEWAY: settings.pool.gateway,
        Service.REMOTE_RENEWAL: settings.pool.remote_renewal,
    }
    sections = _SECTION.split(read_supervisord_template())
    scaled = (_set_process_count(section, counts) for section in sections)
    config = "".join(
        _set_program_user(part, settings)
        for section in scaled
        for part in _split_off_first_renewal_worker(section)
    )
    for group in set(ON_DEMAND_GROUPS) - _list_enabled_groups(settings):
        config = config.replace(f"/log/{group}.log\n", f"/log/{group}.log\n{_ON_DEMAND}")
    if settings.users.uses_separate_accounts:
        # Every process reads its last exit from supervisord.log, and sets its own umask.
        config = config.replace("\numask=077", "\numask=027")
    if settings.node.run_dir:
        run_dir = settings.node.run_dir.rstrip("/").replace("%", "%%")
        config = config.replace("%(here)s/run/", f"{run_dir}/")
    # Lets the CLI ask a running supervisord which build started it.
    config = config.replace("[supervisord]\n", f"[supervisord]\nidentifier={compute_build_id()}\n")
    # shlex quoting because supervisord splits like a shell, %% because it expands %(...)s.
    interpreter = shlex.quote(sys.executable).replace("%", "%%")
    return GENERATED_HEADER + config.replace("command=python ", f"command={interpreter} ")


def _split_off_first_renewal_worker(section: str) -> tuple[str, ...]:
    """Split the renewal workers' section into one for the first worker and one for the rest.

    A member without a CA key needs only the first worker.
    """
    numprocs = re.search(r"^numprocs=(\d+)$", section, flags=re.MULTILINE)
    if not section.startswith(f"[program:{Service.RENEWAL}]") or not numprocs or numprocs[1] == "1":
        return (section,)
    first = section.replace(numprocs[0], "numprocs=1", 1)
    others = section.replace(numprocs[0], f"numprocs={int(numprocs[1]) - 1}\nnumprocs_start=1", 1)
    return first, others.replace(
        f"program:{Service.RENEWAL}]", f"program:{Service.RENEWAL}{EXTRA_GROUP_SUFFIX}]", 1
    )


def _set_program_user(section: str, settings: Settings) -> str:
    """Add the `user` and `environment` lines for the program's user from `[users]`."""
    heading = _HEADING.match(section)
    program = get_service_name_for_process_group(heading[1]) if heading else ""
    name = get_account_name_for_program(settings.users, program) if program else ""
    if heading is None or not name:
        return section
    # supervisord switches the user but leaves HOME pointing to root's.
    environment_line = f'environment=HOME="/",USER="{name}",LOGNAME="{name}"'
    if "\nenvironment=" in section:  # supervisord uses only the last such line
        section = section.replace("\nenvironment=", f"\n{environment_line},", 1)
        environment_line = ""
    return section.replace(heading[0], f"{heading[0]}\nuser={name}\n{environment_line}".rstrip(), 1)


def read_supervisord_template() -> str:
    """Return the supervisord.conf template that ships with certmesh."""
    packaged = Path(broker.common.runtime.__file__).with_name(SUPERVISORD_CONF)
    if path_checks.is_file(packaged):
        return packaged.read_text(encoding="utf-8")
    checkout = Path(broker.common.runtime.__file__).parents[3] / SUPERVISORD_CONF
    return checkout.read_text(encoding="utf-8")


def _set_process_count(section: str, counts: dict[Service, int]) -> str:
    """Set a section's process count, or return an empty string if the count is 0."""
    heading = _HEADING.match(section)
    if heading is None or heading[1] not in counts:
        return section
    name = heading[1]
    count = counts[Service(name)]
    if count == 0:
        return ""
    if "\nnumprocs=" in section:
        return re.sub(r"^numprocs=\d+$", f"numprocs={count}", section, flags=re.MULTILINE)
    if count == 1:
        return section
    numbered = f"{name}-%(process_num)d"
    scaled_heading = f"{heading[0]}\nnumprocs={count}\nprocess_name={numbered}"
    return section.replace(heading[0], scaled_heading, 1).replace(
        f"/log/{name}.log", f"/log/{numbered}.log"
    )
