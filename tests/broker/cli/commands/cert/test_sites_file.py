"""Reading the file of `cert apply`."""

import json
import os
import re
import struct
import tempfile
import tomllib
from pathlib import Path

import jsonschema_rs
import pytest

from broker.cli.commands.cert.services import add
from broker.cli.commands.cert.services.declared import keys, permissions, reading
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.cli.user_files import OSUser
from broker.common.deploy.options import OPTIONS
from broker.common.errors import FileRejectedError
from broker.wire.certificates.deployments import DEPLOYMENTS_MAX
from contrib.generate import sites_schema

PATH = Path("/srv/lab/sites.toml")
PAGE = Path(__file__).parents[5] / "docs" / "reference" / "sites-file.md"
EXAMPLE = re.search(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
WIKI = "[sites.wiki]\nbackend = 3000\nallow = []\n"
NODE = OSUser(54_321, 54_321, (54_321, 54_322))


def parse(text, check=None):
    return {entry.label: entry for entry in reading.parse(text.encode(), PATH, check)}


def list_faults(text, check=None):
    with pytest.raises(FileRejectedError) as caught:
        parse(text, check)
    found = re.findall(rf"^  {PATH}:(\d+): (.*)", caught.value.detail, re.MULTILINE)
    return [(int(line), fault) for line, fault in found]


def test_example_of_the_manual():
    entries = parse(EXAMPLE)
    assert [(entry.kind, entry.names) for entry in entries.values()] == [
        (Kind.SITE, ("wiki.apps.home.arpa",)),
        (Kind.SITE, ("photos.apps.home.arpa",)),
        (Kind.GUARD, ("cloud.example.org",)),
        (Kind.SERVICE, ("db.home.arpa",)),
    ]
    assert entries["photos"].options["networks"] == ("192.168.0.0/16", "100.64.0.0/10")
    assert entries["photos"].locate("allow") == f"{PATH}:11"
    assert entries["cloud"].options == {"backend": "localhost:8080", "allow": ("none",)}
    assert entries["db"].options == {"preset": "postgresql"}


def test_values_are_those_of_the_command_line():
    text = """[sites.nas]
    backend = "HTTPS://NAS"
    allow = "anna"
    backend-ca = "../ca.pem"
    probe = [443, "imap://mail:143"]
    probe-wait = "1m"
    crl-reload = false
    group-readable = true
    user = 1000
    """
    words = "nas --backend HTTPS://NAS --allow anna --backend-ca /srv/ca.pem --probe 443 --probe "
    words += "imap://mail:143 --probe-wait 1m --no-crl-reload --group-readable --user 1000"
    typed = add.add.make_context("add", words.split()).params
    options = parse(text)["nas"].options
    assert len(options) == 8
    assert options == {name: typed[name] for name in options}


def test_every_lasting_option_is_a_key_except_commands():
    known = {name for kind in Kind for name in keys.list_for(kind)}
    assert {option.key for option in OPTIONS} - known == {"command", "run-as"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_file_from_windows_is_the_same(encoding):
    content = EXAMPLE.replace("\n", "\r\n").encode(encoding)
    assert reading.parse(content, PATH) == tuple(parse(EXAMPLE).values())


def test_legacy_encoding_is_named():
    with pytest.raises(FileRejectedError, match="line 4 is not valid UTF-8"):
        reading.parse(f"{WIKI}# café\n".encode("cp1252"), PATH)


@pytest.mark.parametrize(
    "text",
    [
        "sites.wiki = {backend = 3000, allow = []}",
        "[sites]\nwiki.backend = 3000\n'wiki'.allow = [\n# [sites.x]\n]",
        '[ sites . "wiki" ] # a = 1\nbackend = """\n3000"""\nallow = "none"',
    ],
)
def test_other_spellings_of_toml(text):
    assert parse(text)["wiki"].options == parse(WIKI)["wiki"].options


def test_default_applies_only_where_it_can():
    entries = parse("""[defaults]
    domain = ["local", "home.arpa"]
    backend-unverified = true
    backend-exposed = true
    network = "any"
    [sites.open]
    backend = 1
    allow = "everyone"
    network = []
    [sites.nas]
    name = "x.local"
    backend = "https://nas"
    allow = []
    backend-ca = "/ca.pem"
    [sites.pve]
    backend = "https://pve"
    allow = []
    [services.db]
    """)
    assert entries["open"].names == ("open.local", "open.home.arpa")
    assert entries["open"].options.keys() == {"backend", "allow"}
    assert entries["nas"].names == ("x.local",)
    assert "is_backend_unverified" not in entries["nas"].options
    assert entries["pve"].options.keys() >= {"is_backend_unverified", "is_exposed", "networks"}
    assert (entries["db"].names, entries["db"].options) == ((), {})


@pytest.mark.parametrize(
    ("text", "line", "advice"),
    [
        (f"{WIKI}host_header = 'a'", 4, "did you mean host-header?"),
        ("[sites.wiki]\nbackend = 1\nalow = []", 3, "did you mean allow?"),
        ("[sites.wiki]\nbackend = 1", 1, "lacks allow"),
        ("[sites.wiki]\nbackend = 1\nallow = ''", 1, "lacks allow"),
        ("[sites.wiki]\nbackend = nas:80\nallow = []", 2, 'backend = "nas:80"'),
        ("[sites.wiki]\nbackend = true\nallow = []", 2, "not true"),
        ("[sites.wiki]\nallow = ['a'\nbackend = 1", 2, "closing bracket"),
        ("[sites.wiki]\nbackend = 1\nallow = ['a', 'everyone']", 3, "only everyone"),
        (f"[defaults]\nallow = 'everyone'\n{WIKI}", 2, "cannot be a default"),
        (f"[defaults]\nnetwork = 'lan'\n{WIKI}{WIKI.replace('wiki', 'b')}", 2, "not a network"),
        (f"{WIKI}command = 'id'", 4, "cannot have command"),
        (f"{WIKI}run-as = 'root'", 4, "cannot have run-as"),
        (f"{WIKI}share = true", 4, "is unknown"),
        (f"{WIKI}pkcs12 = 'yes'", 4, "true or false"),
        (f"{WIKI}for = 'ngnix'", 4, "did you mean nginx?"),
        (f"{WIKI}probe-interval = '1s'", 4, "between 40s and 1d"),
        (f"{WIKI}backend-unverified = true", 2, "requires backend https"),
        (f"{WIKI}name = '*.local'", 4, "plain DNS names"),
        (f"{WIKI}name = 'a.local'\ndomain = 'local'", 5, "either name or domain"),
        (f"{WIKI}from = '/a'\nkey = 'p256'", 1, "key does not apply"),
        (f'{WIKI}to = "C:\\Users\\x"', 4, "write paths with /"),
        (f"{WIKI}to = 'certs\\wiki'", 4, "Windows path"),
        (f'{WIKI}to = "certs\\new"', 4, "write paths with /"),
        (f"{WIKI}to = \u201c/a\u201d", 4, 'TOML needs "'),
        (f"{WIKI}backend = 1", 4, f"already set at {PATH}:2"),
        (WIKI * 2, 4, f"already at {PATH}:1"),
        (f"{WIKI}[services.wiki]", 4, f"already at {PATH}:1"),
        (f"{WIKI}domain = 'local'\n{WIKI.replace('wiki', 'b')}name = 'Wiki.local'", 8, "of wiki"),
        ("[services.a]\nto = 'x'\n[services.b]\nto = '/srv/lab/x/'", 4, "directory of a"),
        ("[services.a]\nnetwork = 'any'", 2, "only to [sites.NAME]"),
        ("[guards.a]\nname = 'a.org'\nbackend = 1\nallow = 'everyone'", 4, "only those on its"),
        (WIKI.replace("sites", "site"), 1, "did you mean [sites]?"),
        (WIKI.replace("wiki", "wiki.local"), 1, '[sites."wiki.local"]'),
        (WIKI.replace("wiki", "Wiki"), 1, "lowercase"),
        ("[[sites]]\nbackend = 1", 1, "single brackets"),
        ("services = {a = {}}\n[services.b]", 2, "not TOML"),
    ],
)
def test_one_mistake_is_one_fault_with_its_line(text, line, advice):
    ((found_line, fault),) = list_faults(text)
    assert found_line == line
    assert advice in fault


def test_one_run_shows_all_faults():
    def check(entries):
        return [(entry.locate("allow"), "no such person") for entry in entries]

    text = "[sites.a]\nbackend = a b\nallow = 'ana'\nnetwrok = 1\nprobe = 1.5\n[sites.a]"
    assert [line for line, _ in list_faults(text, check)] == [2, 3, 4, 5, 6]


def test_no_more_services_than_a_host_can_report():
    lines = [f"[services.s{number}]" for number in range(DEPLOYMENTS_MAX + 1)]
    assert len(parse("\n".join(lines[:-1]))) == DEPLOYMENTS_MAX
    assert [line for line, _ in list_faults("\n".join(lines))] == [DEPLOYMENTS_MAX + 1]


@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 5000,
        "a." * 500 + "a = 1",
        "a=" + "9" * 5000,
        "x = \x1b[2J\n" * 500,
        "[sites.a",
    ],
    ids=["lists", "tables", "number", "escapes", "header"],
)
def test_absurd_file_gets_a_short_printable_error(text):
    with pytest.raises(FileRejectedError) as caught:
        parse(text)
    assert len(caught.value.detail) < 30_000
    assert caught.value.detail.replace("\n", "").isprintable()


def test_only_a_small_regular_file_is_read(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "large").write_bytes(b"#" * (permissions.BYTES_MAX + 1))
    (tmp_path / "loop").symlink_to("loop")
    for name in ("fifo", "large", "loop", "missing", "."):
        with pytest.raises(FileRejectedError):
            permissions.read_bytes(tmp_path / name, {})


def grant_by_acl(path):
    entries = [(1, 6, -1), (2, 6, NODE.uid), (4, 4, -1), (16, 6, -1), (32, 4, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(path, "system.posix_acl_access", acl)


def grant_by_group(path):
    os.chown(path, 0, NODE.groups[1])
    path.chmod(0o775)


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
@pytest.mark.parametrize(
    ("part", "grant"),
    [
        ("lab/sites.toml", lambda path: os.chown(path, NODE.uid, 0)),
        ("lab/sites.toml", lambda path: path.chmod(0o666)),
        ("lab/sites.toml", grant_by_group),
        ("lab/sites.toml", grant_by_acl),
        ("lab", grant_by_group),
        (".", lambda path: os.chown(path, NODE.uid, 0)),
        ("link", lambda path: os.lchown(path, NODE.uid, 0)),
    ],
)
def test_file_that_the_node_can_change_is_refused(part, grant):
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        top = Path(name)
        (top / "lab").mkdir()
        (top / "lab/sites.toml").write_text(WIKI)
        (top / "link").symlink_to("lab/sites.toml")
        top.chmod(0o1777)
        assert permissions.read_bytes(top / "link", {"node": NODE}) == WIKI.encode()
        grant(top / part)
        with pytest.raises(FileRejectedError, match="the node's user node can change"):
            permissions.read_bytes(top / "link", {"node": NODE})
    assert os.geteuid() == 0


def test_published_schema_is_current():
    assert sites_schema.FILE.read_text() == sites_schema.render(), "run `make generate`"


@pytest.mark.parametrize(
    ("text", "is_valid"),
    [
        (EXAMPLE, True),
        (f"{WIKI}probe = [443, 'a:1']\nfor = ''", True),
        (f"{WIKI}command = 'id'", False),
        (f"{WIKI}pkcs12 = 'yes'", False),
        ("[sites.wiki]\nbackend = 1", False),
        ("[defaults]\nallow = []", False),
    ],
)
def test_schema_judges_a_file(text, is_valid):
    schema = json.loads(sites_schema.render())
    assert jsonschema_rs.is_valid(schema, tomllib.loads(text)) is is_valid
