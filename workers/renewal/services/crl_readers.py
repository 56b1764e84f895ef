"""Recognize the presets' servers that read no CRL, and so need no reload for a revocation.

The configuration is read again for each decision, because the operator may add a CRL at any time.
Whatever cannot be read or understood counts as reading one.
"""

import re
from pathlib import Path

from broker.common import path_checks
from broker.common.deploy.service import ServiceDescription

CONFIG_FILES = {"caddy": Path("/etc/caddy/Caddyfile"), "dovecot": Path("/etc/dovecot/dovecot.conf")}
"""The servers whose reload disconnects clients."""
UNIT_DIRS = (Path("/etc/systemd/system"), Path("/run/systemd/system"))
FILES_MAX = 200
FILE_BYTES_MAX = 1 << 20

_CLIENT_CHECK = re.compile(
    r"crl|client_auth|client_cert|ssl_ca\b|\b(ssl_server_)?ca_file|^\s*\{\$[^}]*\}\s*$",
    re.IGNORECASE | re.MULTILINE,
)
"""The last form is a line that Caddy takes from its environment."""
_INCLUDE = re.compile(r"^[ \t]*(?:!include(?:_try)?|import)[ \t]+(\S+)", re.MULTILINE)
_PLAIN_PATTERN = re.compile(r"[\w./@+-]*[\w.*@+-]*")
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)


def may_read_crl(config: ServiceDescription) -> bool:
    is_preset = config.place and not config.root_command and "@" not in config.unit
    if config.require_crl_test or not is_preset:
        return True
    if config.server == "postfix":
        return False  # it has no setting for one
    if config.server not in CONFIG_FILES:
        return True
    try:
        text = _read_with_includes(CONFIG_FILES[config.server])
        is_in_use = f"{config.place}/" in text and not _has_custom_commands(config.server)
    except OSError, ValueError:
        return True
    return not is_in_use or bool(_CLIENT_CHECK.search(text))


def _has_custom_commands(server: str) -> bool:
    """Return whether the unit may use another configuration, or do more in a reload."""
    units = [directory / f"{server}.service" for directory in UNIT_DIRS]
    drop_ins = [Path(f"{unit}.d") for unit in units]
    files = [unit for unit in units if path_checks.exists(unit)]
    files += (
        file
        for directory in drop_ins
        if path_checks.exists(directory)
        for file in directory.iterdir()
    )
    return any("Exec" in _read(file) for file in files)


def _read_with_includes(main: Path) -> str:
    texts = []
    paths = [main]
    for path in paths:
        texts.append(_read(path))
        for argument in _INCLUDE.findall(texts[-1]):
            if not _PLAIN_PATTERN.fullmatch(argument) or len(paths) > FILES_MAX:
                raise ValueError(f"cannot follow the includes of {path}")
            pattern = path.parent / argument
            # Unlike `glob`, this fails if the directory cannot be read.
            found = (file for file in pattern.parent.iterdir() if file.match(pattern.name))
            paths.extend(file for file in found if file not in paths)
    return "\n".join(texts)


def _read(path: Path) -> str:
    if not path_checks.is_file(path) or path.stat().st_size > FILE_BYTES_MAX:
        raise ValueError(f"{path} is not a configuration file")
    return _COMMENT.sub("", path.read_text(encoding="utf-8", errors="replace"))
