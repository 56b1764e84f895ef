"""The commands of `cert add --for` either work or put everything back."""

import shutil

import msgspec
import pytest

from broker.cli.commands.cert.services import presets
from broker.common.deploy.service import ServiceDescription
from broker.common.host import listeners
from tests.support.services.stand_in_systemd import StandInSystemd

NAMES = [name for name, preset in presets.load("debian").items() if preset.setup]
OWNERS_FILES = (
    "nginx/nginx.conf",
    "apache2/apache2.conf",
    "apache2/mods-enabled/mime.load",
    "haproxy/real.cfg",
    "postgresql/postgresql.auto.conf",
    "mosquitto/mosquitto.conf",
    "postfix/main.cf",
    "mysql/mariadb.conf.d/zz-certmesh.cnf",
    "ldap/slapd.d/cn=config.ldif",
    "cockpit/ws-certs.d/own.cert",
    "pihole/pihole.toml",
)
EMPTY_DIRECTORIES = (
    "nginx/conf.d",
    "apache2/sites-available",
    "apache2/sites-enabled",
    "mosquitto/conf.d",
    "dovecot/conf.d",
)
PROGRAMS = {
    "a2enmod": "ln -sf ../ssl.load ETC/apache2/mods-enabled/",
    "a2ensite": "ln -sf ../sites-available/$2.conf ETC/apache2/sites-enabled/",
    "runuser": 'case "$*" in *data_directory) echo ETC/postgresql ;; *SELECT) ;; '
    "*ssl_cert_file) grep -o /new-tls/fullchain.pem ETC/postgresql/postgresql.auto.conf ;; "
    "*) cat >ETC/postgresql/postgresql.auto.conf ;; esac",
    "postconf": '[ "$1" = -M ] || echo "$2" >>ETC/postfix/main.cf',
    "postfix": ":",
    "dovecot": "echo 2.4.1",
    "certmesh": "touch ETC/trusted",
    "ldapmodify": "cat >ETC/ldap/slapd.d/cn=config.ldif",
    "pihole-FTL": 'echo "$3" >>ETC/pihole/pihole.toml',
}


@pytest.fixture
def etc(tmp_path, monkeypatch):
    monkeypatch.setattr(listeners, "list_addresses", lambda _port: [])
    etc = tmp_path / "etc"
    for name in EMPTY_DIRECTORIES:
        (etc / name).mkdir(parents=True)
    for name in OWNERS_FILES:
        (etc / name).parent.mkdir(parents=True, exist_ok=True)
        (etc / name).write_text("# mine\n")
        (etc / name).chmod(0o640)
    (etc / "haproxy/haproxy.cfg").symlink_to("real.cfg")
    (etc / "cockpit/ws-certs.d/zz-certmesh.cert").symlink_to("own.cert")
    return etc


def instruct(name, etc):
    moved = msgspec.json.encode(presets.load("debian")[name]).replace(b"/etc/", bytes(etc) + b"/")
    preset = msgspec.json.decode(moved, type=presets.Preset)
    config = ServiceDescription("web", place="/new-tls", probes=(preset.probe,))
    return preset.build_instructions(config, ["wiki.lan"])


def start_server(etc, **options):
    systemd = StandInSystemd(etc.parent / "bin", **options)
    for name, script in PROGRAMS.items():
        systemd.add_program(name, script.replace("ETC", str(etc)))
    return systemd


def list_files(etc):
    return {
        path: path.readlink() if path.is_symlink() else (path.read_text(), path.stat().st_mode)
        for path in etc.rglob("*")
        if not path.is_dir()
    }


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("crash_status", [0, 1])
def test_server_that_does_not_come_back_runs_again_with_its_old_files(etc, name, crash_status):
    rejects_new_files = f"! {{ grep -r . {etc}; ls -lR {etc}; }} | grep -q /new-tls"
    systemd = start_server(etc, can_start=rejects_new_files, crash_status=crash_status)
    before = list_files(etc)
    done = systemd.paste(instruct(name, etc).setup)
    assert done.stdout == "status 1\n"
    assert list_files(etc) == before
    assert (systemd.running.exists(), len(systemd.list_actions())) == (True, 2)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("is_running", [True, False])
def test_setup_works_twice_leaves_no_copies_and_starts_nothing(etc, name, is_running):
    systemd = start_server(etc)
    if not is_running:
        systemd.running.unlink()
    setup = instruct(name, etc).setup
    for _ in range(2):
        assert systemd.paste(setup).stdout.endswith("status 0\n")
        assert "/new-tls" in str(list_files(etc))
    assert not list(etc.rglob("*.old*"))
    assert (systemd.running.exists(), len(systemd.list_actions())) == (is_running, 2 * is_running)


@pytest.mark.parametrize(
    ("name", "program"),
    [
        ("apache", "a2ensite"),
        ("postfix", "postconf"),
        ("dovecot", "dovecot"),
        ("slapd", "ldapmodify"),
        ("pihole", "pihole-FTL"),
    ],
)
def test_failed_step_is_undone_without_touching_the_server(etc, name, program):
    systemd = start_server(etc)
    systemd.add_program(program, "exit 7")
    before = list_files(etc)
    assert systemd.paste(instruct(name, etc).setup).stdout == "status 7\n"
    assert (list_files(etc), systemd.list_actions()) == (before, [])


def test_postgresql_that_ignores_the_reload_is_undone(etc):
    systemd = start_server(etc)
    script = PROGRAMS["runuser"].replace("ETC", str(etc))
    systemd.add_program(
        "runuser", f'case "$*" in *ssl_cert_file) exec echo old.pem; esac\n{script}'
    )
    before = list_files(etc)
    assert systemd.paste(instruct("postgresql", etc).setup).stdout == "status 1\n"
    assert list_files(etc) == before


def test_stopped_postgresql_is_not_changed_or_started(etc):
    systemd = start_server(etc)
    systemd.add_program("runuser", "exit 2")
    before = list_files(etc)
    assert (
        "start postgresql if it is stopped"
        in systemd.paste(instruct("postgresql", etc).setup).stderr
    )
    assert (list_files(etc), systemd.list_actions()) == (before, [])


def test_postfix_that_ends_behind_its_active_unit_is_undone(etc):
    systemd = start_server(etc)
    systemd.add_program("postfix", f"! grep -q . {systemd.directory}/actions")
    before = list_files(etc)
    assert systemd.paste(instruct("postfix", etc).setup).stdout == "status 1\n"
    assert list_files(etc) == before


@pytest.mark.parametrize(
    ("can_start", "is_down"), [("false", True), ("grep -c . actions | grep -q 2", False)]
)
def test_undo_says_if_the_server_stays_down(etc, can_start, is_down):
    done = start_server(etc, can_start=can_start).paste(instruct("mosquitto", etc).setup)
    assert (done.stdout, "NOT running" in done.stderr) == ("status 1\n", is_down)


def test_mariadb_gets_its_old_certificate_back_if_the_root_cannot_be_trusted(etc):
    systemd = start_server(etc)
    systemd.add_program("certmesh", "exit 7")
    before = list_files(etc)
    assert systemd.paste(instruct("mariadb", etc).setup).stdout == "status 7\n"
    assert (list_files(etc), systemd.list_actions()) == (before, ["restart", "restart"])


@pytest.mark.parametrize(
    ("name", "directory"),
    [
        ("nginx", "nginx/conf.d"),
        ("apache", "apache2/mods-enabled"),
        ("dovecot", "dovecot/conf.d"),
        ("mariadb", "mysql/mariadb.conf.d"),
        ("slapd", "ldap/slapd.d"),
    ],
)
def test_host_with_other_paths_gets_only_the_settings(etc, name, directory):
    shutil.rmtree(etc / directory)
    printed = instruct(name, etc)
    assert (printed.setup, "/new-tls/" in printed.settings) == ("", True)
    assert str(etc / directory) in printed.reason
