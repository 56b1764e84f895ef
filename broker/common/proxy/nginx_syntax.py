"""Read nginx's configuration: its includes, and the servers in the order that nginx has them."""

import functools
import glob
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from broker.common import path_checks

DEPTH_MAX = 16
FILES_MAX = 2_000
FILE_BYTES_MAX = 4 << 20
PASSES = ("proxy_pass", "grpc_pass", "fastcgi_pass", "uwsgi_pass", "scgi_pass")
_QUESTION = re.compile(r"[^/]/check/nginx(/|$)")
VALUES_MAX = 1_000
_VARIABLE = re.compile(r"\$\{?(\w+)\}?")
_FILE = re.compile(r"^# configuration file (/.*):\n", re.MULTILINE)
_WILDCARD = re.compile(r"[*?\[]")
_TOKEN = re.compile(
    r"""#[^\n]*|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[;{}]|(?:\$\{\w+\}|\\.|[^\s;{\\])+""", re.DOTALL
)


class Statement(NamedTuple):
    """A directive, or the start or end of a block. An include that was followed has no `text`."""

    file: str
    words: tuple[str, ...]
    end: str
    text: str
    is_conditional: bool = False

    @property
    def line(self) -> str:
        """The directive alone on one line, as a user would type it."""
        quoted = (one if re.fullmatch(r"[^\s;{}#]+", one) else f'"{one}"' for one in self.words)
        return f"{' '.join(quoted)};"


class Listen(NamedTuple):
    """`endpoint` is the directive's first argument, in one spelling for each socket."""

    endpoint: str
    port: int
    options: tuple[str, ...] = ()


@dataclass(kw_only=True)
class Block:
    """`lines` are its own directives, with those of its includes and its `if` blocks."""

    lines: list[Statement] = field(default_factory=list, compare=False)

    @property
    def directives(self) -> dict[str, list[str]]:
        """The first argument of each line, by the directive's name."""
        found: dict[str, list[str]] = {}
        for name, *arguments in (line.words for line in self.lines):
            found.setdefault(name, []).append("".join(arguments[:1]))
        return found

    def select(self, *directives: str) -> list[Statement]:
        return [line for line in self.lines if line.words[0] in directives]


@dataclass
class Location(Block):
    file: str
    name: str
    parent: Location | None

    def find_owner(self, directive: str) -> Location | None:
        """Return the location whose lines of that name apply here, or None for the server's."""
        if self.select(directive):
            return self
        return self.parent.find_owner(directive) if self.parent else None


@dataclass
class Server(Block):
    """`targets` are where it passes requests, `variables` what it sets, and `http` its parent."""

    file: str
    names: list[str] = field(default_factory=list)
    listens: list[Listen] = field(default_factory=list)
    targets: list[str] = field(default_factory=list)
    variables: dict[str, list[str]] = field(default_factory=dict)
    locations: list[Location] = field(default_factory=list, compare=False)
    http: Block = field(default_factory=Block, compare=False)

    @property
    def questions(self) -> list[str]:
        """The targets that are certmesh's check."""
        return [target for target in self.targets if _QUESTION.search(target)]

    def find_lines(self, location: Location, directive: str) -> list[Statement]:
        """Return the lines of that name that apply in a location."""
        return (location.find_owner(directive) or self).select(directive) or self.http.select(
            directive
        )

    def find_value(self, location: Location, directive: str) -> str:
        """Return the first argument of the directive that applies in a location, or ""."""
        lines = self.find_lines(location, directive)
        return "".join(lines[0].words[1:2]) if lines else ""


class Layout(NamedTuple):
    """The servers of the `http` and `stream` blocks, and the whole configuration as one file.

    `includes` are those of the `http` block itself, and `maps` the values of each `map`'s variable.
    """

    servers: list[Server]
    includes: list[str]
    streams: list[Server]
    flattened: str
    upstreams: dict[str, list[str]]
    maps: dict[str, list[str]]
    http: Block

    def list_backends(self, server: Server) -> Iterator[str]:
        """Yield the addresses to which a server passes requests, as far as they are constant.

        That leaves out the check, also where a location names only its address.
        """
        checks = tuple(question.partition("/check/")[0] for question in server.questions)
        for target in server.targets:
            if target.partition("/check/")[0] in checks:
                continue
            for url in islice(_substitute(target, self.maps | server.variables), VALUES_MAX):
                yield from self._list_members(url)

    def _list_members(self, url: str) -> list[str]:
        """Return the addresses behind a target, with a socket as `unix:/path`."""
        rest = re.sub(r"^\w+://", "", url)
        if rest.startswith("unix:"):
            return [":".join(rest.split(":")[:2])]
        address = rest.partition("/")[0]
        if address in self.upstreams:
            return self.upstreams[address]
        lacks_port = not re.search(r":[0-9]*$", address)
        is_tls = url.startswith(("https://", "grpcs://"))
        return [f"{address}:443" if address and lacks_port and is_tls else address]

    def list_listens(self, port: int) -> list[Listen]:
        return [one for server in self.servers for one in server.listens if one.port == port]

    def find_default(self, endpoint: str) -> Server | None:
        """Return the server that gets an endpoint's requests for addresses and unknown names."""
        found = [(s, one) for s in self.servers for one in s.listens if one.endpoint == endpoint]
        explicit = (s for s, one in found if {"default_server", "default"} & set(one.options))
        return next(explicit, found[0][0] if found else None)


def split_dump(dump: str) -> dict[str, str]:
    """Return the text of each file by its path, the main file first."""
    parts = _FILE.split(dump)[1:]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def read_files(main: str) -> dict[str, str]:
    """Return what `split_dump` would, without running nginx.

    Raises:
        OSError: A file cannot be read, or there is too much to read.
    """
    files: dict[str, str] = {}
    paths = [main]
    while paths:
        if (path := paths.pop()) in files:
            continue
        if len(files) >= FILES_MAX or Path(path).stat().st_size > FILE_BYTES_MAX:
            raise OSError(f"{main} includes too much")
        files[path] = Path(path).read_text(encoding="utf-8", errors="replace")
        for statement in _split(path, files[path]):
            if statement.words[:1] == ("include",):
                found = glob.glob(_make_absolute(main, statement.words[-1]))  # noqa: PTH207 (an absolute pattern)
                paths += (one for one in found if path_checks.is_file(Path(one)))
    return files


def matches(pattern: str, path: str) -> bool:
    return _compile_pattern(pattern).match(path) is not None


@functools.lru_cache(FILES_MAX)
def _compile_pattern(pattern: str) -> re.Pattern[str]:
    return re.compile(glob.translate(pattern, include_hidden=True))


def parse(files: Mapping[str, str]) -> Layout:
    main = next(iter(files))
    statements = list(_expand(files, main, DEPTH_MAX))
    servers: dict[str, list[Server]] = {"http": [], "stream": []}
    upstreams: dict[str, list[str]] = {}
    members: list[str] = []
    blocks: list[str] = []
    server = None
    location = None
    http = Block()
    for statement in statements:
        file, words, end, *_ = statement
        name, *arguments = words or ("",)
        if end == "{":
            blocks.append(name)
            if blocks[1:] == ["server"] and blocks[0] in servers:
                server = Server(file, http=http)
                servers[blocks[0]].append(server)
            elif blocks[1:] == ["upstream"]:
                members = upstreams.setdefault("".join(arguments), [])
            elif server and name == "location":
                location = Location(file, " ".join(arguments), location)
                server.locations.append(location)
        elif end == "}":
            location = _leave_block(blocks, location)
            server = server if blocks[1:] else None
        elif server:
            _add_directive(server, location, statement._replace(is_conditional="if" in blocks))
        elif blocks == ["http"] and words:
            http.lines.append(statement)
        elif blocks[1:] == ["upstream"] and name == "server":
            members += arguments[:1]
    for server in servers["http"]:
        server.listens = server.listens or [Listen("80", 80)]
    includes = [_make_absolute(main, line.words[-1]) for line in http.select("include")]
    flattened = "".join(one.text for one in statements)
    return Layout(
        servers["http"],
        includes,
        servers["stream"],
        flattened,
        upstreams,
        _read_maps(statements),
        http,
    )


def _read_maps(statements: Iterable[Statement]) -> dict[str, list[str]]:
    maps: dict[str, list[str]] = {}
    values = None
    for _, words, end, *_ in statements:
        if end == "{" and words[:1] == ("map",):
            values = maps.setdefault(words[-1].removeprefix("$"), [])
        elif end == "}":
            values = None
        elif values is not None and words[:1] != ("include",):
            values += words[1:2]
    return maps


def _substitute(
    text: str, variables: Mapping[str, list[str]], depth: int = DEPTH_MAX
) -> Iterator[str]:
    """Yield the text with each value that its variables can have. Any other ends the address."""
    if not (match := _VARIABLE.search(text)):
        yield text
        return
    for value in variables.get(match[1], ["/"]) if depth else ["/"]:
        rest = text[: match.start()] + value + text[match.end() :]
        yield from _substitute(rest, variables, max(depth - 1, 0))


def _leave_block(blocks: list[str], location: Location | None) -> Location | None:
    """Drop the innermost block, and return the location that the next line is in."""
    left = blocks.pop() if blocks else ""
    return location.parent if location and left == "location" else location


def _add_directive(server: Server, location: Location | None, statement: Statement) -> None:
    if not statement.words:
        return
    name, *arguments = statement.words
    (location or server).lines.append(statement)
    if name == "server_name":
        server.names += arguments
    elif name == "listen" and arguments:
        server.listens.append(_parse_listen(*arguments))
    elif name in PASSES:
        server.targets += arguments
    elif name == "set" and arguments:
        server.variables.setdefault(arguments[0].removeprefix("$"), []).append(arguments[-1])


def may_match(pattern: str, path: str) -> bool:
    """Return whether a regular expression of nginx's matches, or is one that Python lacks."""
    try:
        return bool(re.search(re.sub(r"\(\?<(?=\w)", "(?P<", pattern), path, re.IGNORECASE))
    except re.error:
        return True


def covers(server_name: str, name: str) -> bool:
    """Return whether an argument of `server_name` takes the requests for a name."""
    if server_name.startswith("~"):
        pattern = re.sub(r"\(\?<(?=\w)", "(?P<", server_name[1:])
        try:
            return bool(re.search(pattern, name, re.IGNORECASE))
        except re.error:
            return False  # the comparison of the answers remains
    pattern = re.escape(server_name.lower()).replace(r"\*", ".+")
    return bool(re.fullmatch(re.sub(r"^\\\.", r"(.+\\.)?", pattern), name))


def _parse_listen(endpoint: str, *options: str) -> Listen:
    """A Unix socket and UDP get the port 0, because a site never shares them."""
    if endpoint.startswith("unix:") or {"quic", "udp"} & set(options):
        return Listen("", 0)
    if not re.search(r"(^|:)[0-9]+$", endpoint):
        endpoint += ":80"
    endpoint = endpoint.removeprefix("0.0.0.0:").removeprefix("*:")
    return Listen(endpoint, int(endpoint.rpartition(":")[2]), options)


def _expand(files: Mapping[str, str], path: str, depth: int) -> Iterator[Statement]:
    for statement in _split(path, files[path]):
        included = []
        if depth and statement.end == ";" and statement.words[:1] == ("include",):
            pattern = _make_absolute(next(iter(files)), statement.words[-1])
            # Each site includes a directory of its own, and compiling a pattern is slow.
            start = _WILDCARD.split(pattern, maxsplit=1)[0]
            near = (file for file in files if file.startswith(start))
            included = sorted(file for file in near if matches(pattern, file))
        yield statement._replace(text="") if included else statement
        for file in included:
            yield from _expand(files, file, depth - 1)


@functools.lru_cache(FILES_MAX)
def _split(path: str, text: str) -> tuple[Statement, ...]:
    """A command reads the configuration several times, and most files stay the same."""
    statements = []
    words: list[str] = []
    start = 0
    for token in _TOKEN.finditer(text):
        word = token[0]
        if word in {";", "{", "}"}:
            statements.append(Statement(path, tuple(words), word, f"{text[start : token.end()]}\n"))
            words = []
            start = token.end()
        elif not word.startswith("#"):
            words.append(word.strip("\"'"))
    return tuple(statements)


def _make_absolute(main: str, pattern: str) -> str:
    return str(PurePosixPath(main).parent / pattern)
