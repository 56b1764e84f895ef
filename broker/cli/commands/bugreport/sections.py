"""The sections of a bug report. Each is collected separately, so one failure affects no other.

The ledger, sealed CA keys, certificate keys and credentials are never included. Secret files are
read only so that their values can be redacted from the other sections.
"""

import json
import os
import platform
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from broker.cli.commands.version import collect_versions
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.runner import run_checks
from broker.cli.node.settings_file import format_toml_value, iter_section_values
from broker.cli.terminal.json_output import to_json_value
from broker.common.errors import MeshError
from broker.common.runtime.paths import Paths
from broker.common.settings.notify_targets import OPTION_KEYS, redact_url
from broker.common.settings.sections import Settings
from broker.wire.node import ListWorkers, StatusView

LOG_BYTES_MAX = 512 * 1024
FILES_MAX = 5000
SECRET_BYTES_MAX = 65_536
PRIVATE_KEY_FILES = ("key.pem", "privkey.pem", "combined.pem")
_SENSITIVE_SETTINGS = frozenset(
    {*OPTION_KEYS.keys() - {"smtp"}, "smtp_user", "ntfy_user", "command", "database"}
)
"""Settings that may embed a secret, such as a URL path or a hook argument.

Only the host or program name is reported.
"""


def collect_bug_report_sections(doctor: DoctorContext) -> Iterator[tuple[str, str]]:
    """Yield (file name, text) for each section of the report."""
    collectors: Mapping[str, Callable[[DoctorContext], str]] = {
        "versions.json": lambda _doctor_ctx: _dump_json(collect_versions()),
        "system.json": lambda _doctor_ctx: _dump_json(_collect_system_info()),
        "settings.toml": lambda doctor: render_redacted_settings(doctor.settings),
        "doctor.json": _render_doctor_findings_json,
        "status.json": lambda doctor: _dump_json(
            to_json_value(doctor.get("/v1/status", StatusView))
        ),
        "ps.json": lambda doctor: _dump_json(to_json_value(doctor.call(ListWorkers()))),
        "files.txt": lambda doctor: "\n".join(_iter_home_directory_listing(doctor.paths)) + "\n",
        "supervisord.conf": lambda doctor: doctor.paths.supervisord.read_text(errors="replace"),
    }
    for name, collect in collectors.items():
        try:
            yield name, collect(doctor)
        except (MeshError, OSError) as error:
            yield name, f"{type(error).__name__}: {error}\n"
    for log in sorted(doctor.paths.log.glob("*.log*")):
        yield f"log/{log.name}", _read_log_tail(log)


def read_node_secrets(paths: Paths, settings: Settings) -> Iterator[bytes]:
    """Yield this node's secret values, which must be redacted from the report."""
    secret_files = (
        settings.approval.webhook_secret_file,
        *(target.secret_file for target in settings.notify.targets.values()),
    )
    keys = [file for name in PRIVATE_KEY_FILES for file in paths.certificates.rglob(name)]
    credentials = paths.ca_unlock_secret_file.parent.glob("*")
    for file in (*(paths.home / name for name in secret_files if name), *keys, *credentials):
        try:
            with file.open("rb") as opened:
                yield opened.read(SECRET_BYTES_MAX)
        except OSError:
            continue


def render_redacted_settings(settings: Settings) -> str:
    """Render the effective settings as TOML, truncating values that may contain a secret."""
    lines = []
    for section in settings.__struct_fields__:
        content = getattr(settings, section)
        entries = content if isinstance(content, tuple) else (content,)
        for entry in entries:
            lines.append(f"\n[[{section}]]" if isinstance(content, tuple) else f"\n[{section}]")
            lines += [
                f"{key} = {format_toml_value(_redact_setting(key, value))}"
                for key, value in iter_section_values(entry)
            ]
    return "\n".join(lines).lstrip() + "\n"


def _redact_setting(key: str, value: Any) -> Any:
    if key not in _SENSITIVE_SETTINGS or not value:
        return value
    if isinstance(value, list):
        return [value[0], *("..." for _ in value[1:])]
    return redact_url(str(value))


def _render_doctor_findings_json(doctor: DoctorContext) -> str:
    findings = run_checks(doctor, ())
    return _dump_json(
        [
            {
                "check": finding.name,
                "state": finding.state,
                "detail": str(finding.detail),
                "hint": str(finding.hint),
            }
            for finding in findings
        ]
    )


def _collect_system_info() -> dict[str, Any]:
    try:
        release = platform.freedesktop_os_release().get("PRETTY_NAME", "")
    except OSError:
        release = ""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "system": release,
        "kernel": platform.release(),
        "machine": platform.machine(),
        "cores": os.cpu_count(),
        "memory_bytes": memory,
        "load": os.getloadavg(),
    }


def _iter_home_directory_listing(paths: Paths) -> Iterator[str]:
    """Yield the mode, owner, size and name of each file in the node's home directory."""
    for count, path in enumerate(sorted(paths.home.rglob("*"))):
        if count == FILES_MAX:
            yield "..."
            return
        try:
            stat = path.lstat()
        except OSError:
            continue
        name = path.relative_to(paths.home)
        yield f"{stat.st_mode:06o} {stat.st_uid:>6} {stat.st_size:>12} {name}"


def _read_log_tail(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_BYTES_MAX))
            return file.read().decode(errors="replace")
    except OSError as error:
        return f"{error}\n"


def _dump_json(value: Any) -> str:
    return json.dumps(value, indent=2) + "\n"
