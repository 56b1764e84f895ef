"""Choose the advice that applies to a site in Caddy or Traefik, by its keys in `presets.toml`.

A caution is left out only if the configuration shows that it does not apply.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path

from broker.common import path_checks
from broker.common.host import server_config

HTTPS_PORT = 443
_CADDY_TOKEN = re.compile(r'"(?:\\.|[^"\\])*"|`[^`]*`|\S+|\n')


def choose_for_caddy(caddyfile: Path, names: Sequence[str], port: int) -> list[str]:
    try:
        file = server_config.read_one(caddyfile)
    except OSError:
        return ["unknown", "reload"]
    ports = (f":{port}", "") if port == HTTPS_PORT else (f":{port}",)
    own = {name + suffix for name in names for suffix in ports}
    sites = [(addresses, body) for addresses, body in _split_blocks(file.text) if addresses & own]
    if not sites:
        hidden = rf"\bimport\s|\{{\$|(?<![\w.\]]):{port}\b|https://[\s,]"
        pattern = f"{hidden}|(?:^|[\\s,/])(?:{'|'.join(map(re.escape, names))})"
        pattern += rf"|://\*|{server_config.build_name_pattern(names)}"
        return ["unknown" if server_config.locate([file], pattern) else "new", "reload"]
    keys = ["site"]
    if any(addresses - own for addresses, _ in sites):
        keys.insert(0, "shared")
    if any(re.search(r"(?m)^ *(import |tls .*\{ *$)", body) for _, body in sites):
        keys.append("options")
    return [*keys, "reload"]


def _split_blocks(text: str) -> Iterator[tuple[set[str], str]]:
    """Yield the addresses and the body of each top-level block of a Caddyfile."""
    header: list[str] = []
    body: list[str] = []
    depth = 0
    for lexeme in _CADDY_TOKEN.findall(re.sub(r",\s+", " ", text.lower())):
        depth += {"{": 1, "}": -1}.get(lexeme, 0)
        if depth:
            body.append(lexeme)
        elif lexeme == "}":
            yield {word.removeprefix("https://") for word in header}, " ".join(body)
            header = []
            body = []
        elif lexeme == "\n":
            header = []
        else:
            header.append(lexeme)


def choose_for_traefik(directory: Path, names: Sequence[str]) -> list[str]:
    try:
        files = _read_tree(directory)
    except OSError:
        files = []
    routers = [router for file in files for router in _find_routers(file.text, names)]
    # A router may also come from a container's labels, or inherit through a YAML alias.
    is_unknown = not routers or any(re.search(r":\s+\*", router) for router in routers)
    applies = {
        "file": True,
        "merge": not files or server_config.locate(files, r"""^["']?tls\b"""),
        "replace": not files or server_config.locate(files, r"\bcertFile\b"),
        "resolver": is_unknown or any("certresolver" in router.lower() for router in routers),
        "plain": is_unknown or not all(re.search(r"\stls:", router) for router in routers),
    }
    return [key for key, is_needed in applies.items() if is_needed]


def _read_tree(directory: Path) -> list[server_config.ConfigFile]:
    files = []
    paths = [directory]
    for path in paths:
        if len(paths) > server_config.FILES_MAX:
            raise OSError(f"{directory} has too many files")
        if path_checks.is_dir(path):
            paths.extend(path.iterdir())
        elif path.suffix in {".yml", ".yaml", ".toml"} and path_checks.is_file(path):
            files.append(server_config.read_one(path))
    return files


def _find_routers(text: str, names: Sequence[str]) -> Iterator[str]:
    """Yield each YAML block whose `rule` has one of the names."""
    rule = re.compile(rf"( +)rule:.*{server_config.build_name_pattern(names)}", re.IGNORECASE)
    lines = [line for line in text.splitlines() if line.strip()]
    for index, line in enumerate(lines):
        if match := rule.match(line):
            is_inside = re.compile(match[1]).match
            before = takewhile(is_inside, reversed(lines[:index]))
            yield "\n".join((*before, *takewhile(is_inside, lines[index:])))
