"""The Debian package's lifecycle, tested in a container with a real systemd."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.packaging.debian_package import (
    POLKIT,
    build_package,
    install_certmesh,
    needs_debian_host,
)
from tests.support.packaging.software_tpm import connect_tpm, install_tpm_software
from tests.support.packaging.systemd_container import SystemdContainer, boot_container
from tests.support.polling import eventually
from tests.support.postgres_cluster import BINARIES
from tests.support.services.doc_examples import DOCS, read_doc_code_blocks

pytestmark = needs_debian_host
USERS_UNIT = Path(__file__).parents[3] / "contrib/systemd/certmesh-users.service"
USERS = {
    "broker": "certmesh-ca",
    "workers.console": "certmesh-console",
    "workers.gateway": "certmesh-gw",
    "workers.heartbeat": "certmesh",
    "workers.renewal": "root",
}
WEB = """
Type=oneshot
RemainAfterExit=yes
DynamicUser=yes
ExecStart=/bin/sh -c 'grep "PRIVATE KEY" "$CREDENTIALS_DIRECTORY/pair.pem"'
ExecReload=/bin/true
"""
LEDGER = "/var/lib/certmesh/ledger.db"
DATABASE = """
set -e
cd /
install --directory --owner=postgres /srv/pg
as() { setpriv --reuid=postgres --regid=postgres --clear-groups "$@"; }
as "$1/initdb" --pgdata=/srv/pg/data --auth=trust --locale=C --encoding=UTF8 --no-sync
as "$1/pg_ctl" -D /srv/pg/data -l /srv/pg/log -o "-k /srv/pg -c listen_addresses=" start
"""


@pytest.fixture(scope="module")
def old_and_new_debs() -> tuple[bytes, bytes]:
    """The package in two versions, older first."""
    return build_package(), build_package("1.0.1")


@pytest.fixture
def systemd_container(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdContainer]:
    """A container without certmesh installed."""
    directory = tmp_path_factory.mktemp("machine") / "root"
    directory.mkdir()
    with boot_container(directory) as container:
        yield container


def test_ca_survives_package_upgrade_and_removal_and_is_deleted_by_purge(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    old, new = old_and_new_debs
    install_certmesh(systemd_container, old)
    packaged = systemd_container.check_output("dpkg", "--listfiles", "certmesh").splitlines()
    assert "/usr/share/doc/certmesh/docs/guides/recover.md" in packaged
    assert (
        systemd_container.check_output("systemctl", "is-enabled", "certmesh").strip() == "enabled"
    )
    systemd_container.check_output("rm", "-r", "/var/lib/certmesh")  # as before a restore
    pin = json.loads(systemd_container.check_output("certmesh", "init", "home", "--json"))["pin"]
    systemd_container.check_output("certmesh", "up", "--timeout", "3m")
    assert systemd_container.check_output("systemctl", "is-active", "certmesh").strip() == "active"
    assert (
        systemd_container.check_output("find", "/var/lib/certmesh", "-not", "-user", "certmesh")
        == ""
    )
    # The service user cannot read /root.
    systemd_container.check_output("sh", "-c", "cd /root && certmesh bugreport")
    before = systemd_container.check_output("systemctl", "show", "certmesh", "--property=MainPID")

    install_certmesh(systemd_container, new)
    systemd_container.check_output("certmesh", "up", "--timeout", "3m")
    assert (
        systemd_container.check_output("systemctl", "show", "certmesh", "--property=MainPID")
        != before
    )
    assert (
        json.loads(systemd_container.check_output("certmesh", "ca", "show", "--json"))["pin"] == pin
    )

    systemd_container.check_output("dpkg", "--remove", "certmesh")
    assert systemd_container.run("systemctl", "is-active", "certmesh").returncode != 0
    assert not systemd_container.path_exists("/usr/lib/certmesh")
    assert systemd_container.path_exists(LEDGER)

    systemd_container.check_output("dpkg", "--purge", "certmesh")
    assert not systemd_container.path_exists("/var/lib/certmesh")
    assert not systemd_container.path_exists("/etc/certmesh")


def test_ca_is_restored_after_a_purge_with_the_printed_command(
    systemd_container: SystemdContainer,
) -> None:
    def sh(script: str) -> str:
        return systemd_container.check_output("sh", "-ec", script)

    install_certmesh(systemd_container, build_package())
    created = json.loads(sh("certmesh init home --json"))
    sh("certmesh up --timeout 3m; certmesh backup create")
    output = sh("dpkg --purge certmesh 2>&1")
    restore, delete = re.findall(r"^ +sudo (.*)$", output, re.MULTILINE)
    assert sh("stat -c '%U %a' /var/backups/certmesh/*") == "root 600\n"
    assert not systemd_container.path_exists("/var/lib/certmesh")

    install_certmesh(systemd_container, build_package())
    sh(f"umask 077; (seq 5000; echo 'my kit: {created['recovery']}, keep it') >/root/notes")
    sh(f"{restore} --kit-file /root/notes --yes; certmesh up --timeout 3m")
    assert json.loads(sh("certmesh ca show --json"))["pin"] == created["pin"]
    sh("certmesh --operator ann device make phone --use client -o /root/phone.p12")
    assert sh(f"{delete}; ls -A /var/backups/certmesh") == ""


@pytest.mark.long
@pytest.mark.skipif(
    not POLKIT.exists(), reason="polkit is not installed: install the polkitd package"
)
def test_polkit_rule_lets_a_hook_reload_only_its_own_systemd_service(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    install_certmesh(systemd_container, old_and_new_debs[0])
    systemd_container.check_output("certmesh", "init", "home", "--node-name", "web")
    systemd_container.check_output("certmesh", "up", "--timeout", "3m")
    page = DOCS / "reference/renewal.md"
    credential = read_doc_code_blocks("Other systemd services", page)["ini"]
    text = f"{credential}{WEB}".encode()
    for name in ("web", "other"):
        file = f"/etc/systemd/system/{name}.service"
        systemd_container.check_output("sh", "-c", 'cat > "$1"', "sh", file, given=text)
        systemd_container.check_output("systemctl", "start", name)
    systemd_container.check_output(
        "certmesh", "hook", "add", "web", "--", "systemctl", "reload", "web"
    )
    eventually(lambda: systemd_container.run("certmesh", "hook", "test", "web").returncode == 0)
    command = ("setpriv", "--reuid=certmesh", "--regid=certmesh", "--clear-groups", "systemctl")
    assert systemd_container.run(*command, "reload", "other").returncode != 0
    assert systemd_container.run(*command, "restart", "web").returncode != 0
    systemd_container.check_output("certmesh", "hook", "remove", "web", "--yes")
    eventually(lambda: systemd_container.run(*command, "reload", "web").returncode != 0)
    systemd_container.check_output(
        "certmesh", "hook", "add", "web", "--", "systemctl", "reload", "web"
    )
    systemd_container.check_output("dpkg", "--purge", "certmesh")
    assert (
        systemd_container.check_output("find", "/etc/polkit-1/rules.d", "-name", "*certmesh*") == ""
    )


@pytest.mark.long
@pytest.mark.skipif(
    not BINARIES, reason="PostgreSQL is not installed: install the postgresql package"
)
def test_packaged_node_can_migrate_ledger_to_postgresql(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    """The package must bundle the driver, and the hardened unit must allow the connection."""
    install_certmesh(systemd_container, old_and_new_debs[0])
    systemd_container.check_output("sh", "-c", DATABASE, "sh", str(BINARIES[-1].parent))
    systemd_container.check_output("certmesh", "init", "home")
    systemd_container.check_output("certmesh", "up", "--timeout", "3m")
    systemd_container.check_output(
        "certmesh", "ledger", "migrate", "postgresql://postgres@/postgres?host=/srv/pg"
    )
    systemd_container.check_output("certmesh", "up", "--timeout", "3m")
    systemd_container.check_output("certmesh", "audit", "verify")
    assert not systemd_container.path_exists(LEDGER)
    systemd_container.check_output("dpkg", "--purge", "certmesh")


@pytest.mark.long
def test_tpm_recipe_unlocks_the_ca_only_with_the_same_tpm(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    run = systemd_container.check_output
    install_tpm_software(systemd_container)
    install_certmesh(systemd_container, old_and_new_debs[0])
    run("sh", "-c", "umask 77 && echo six plain words for this test > /root/passphrase")
    answers = "--yes --passphrase-file /root/passphrase"
    run("certmesh", "init", "home", "--profile", "just-me", *answers.split())
    run("certmesh", "up", "--timeout", "3m")

    def follow(heading: str) -> tuple[str, set[str]]:
        """Run a step of docs/recipes/tpm.md, and return the CA's state and its kinds of slot."""
        script = read_doc_code_blocks(heading, DOCS / "recipes/tpm.md")["sh"]
        run("sh", "-ec", re.sub(r"(?m)^certmesh ca (slot|unlock).*", rf"\g<0> {answers}", script))
        ca = json.loads(run("certmesh", "ca", "show", "--json"))
        return ca["state"], {slot["kind"] for slot in ca["slots"]} - {"passphrase", "recovery"}

    connect_tpm(systemd_container, "original")
    follow("Add the slot")
    assert follow("Remove the key file") == ("unlocked", {"systemd"})
    secrets = run("ls", "/var/lib/certmesh/credentials").split()
    assert not [name for name in secrets if name.startswith(("systemd-", "ca-unlock"))]

    connect_tpm(systemd_container, "replacement")
    systemd_container.run("systemctl", "restart", "certmesh")
    status = ("systemctl", "status", "certmesh")
    eventually(lambda: "243/CREDENTIALS" in systemd_container.run(*status).stdout, within_s=60)
    assert follow("If the TPM refuses") == ("unlocked", set())
    run("dpkg", "--purge", "certmesh")


@pytest.mark.long
def test_packaged_member_runs_from_a_systemd_timer(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    run = systemd_container.check_output
    install_certmesh(systemd_container, old_and_new_debs[0])
    primary = ("certmesh", "--home", "/srv/atlas", "--operator", "ann")
    no_metrics = ("--setting", 'listen.metrics=""')
    run(*primary, "init", "home", "--node-name", "atlas", "--listen", "127.0.0.2", *no_metrics)
    run(*primary, "up", "--timeout", "3m")
    invite = json.loads(run(*primary, "invite", "create", "pi", "--json"))["invite"]

    # A timer that fires before the host has joined must fire again.
    run("certmesh", "service", "install", "--timer", "--every", "5s")
    show = ("systemctl", "show", "certmesh", "--value", "--property")
    eventually(lambda: run(*show, "ConditionTimestamp").strip(), within_s=60)
    run("certmesh", "join", invite, "--node-name", "pi", "--listen", "127.0.0.3", "--yes")
    eventually(lambda: run(*show, "ExecMainExitTimestamp").strip(), within_s=60)
    run("systemctl", "stop", "certmesh.timer")
    run("systemctl", "start", "certmesh")  # fails unless the run exits with status 0
    assert "certmesh" not in run("ps", "-eo", "user:20").split()
    assert systemd_container.path_exists("/var/lib/certmesh/trust/crl.pem")
    members = json.loads(run(*primary, "status", "--json"))["members"]
    assert {row["host"]: row["state"] for row in members}["pi"] == "timer"

    run(*primary, "down")
    run("systemctl", "start", "certmesh.timer")
    run("dpkg", "--purge", "certmesh")
    assert systemd_container.run("systemctl", "is-active", "certmesh.timer").returncode != 0
    assert run("find", "/etc/systemd/system", "-name", "certmesh*") == ""


@pytest.mark.long
def test_advice_in_the_unit_opens_a_port_below_1024(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    run = systemd_container.check_output
    install_certmesh(systemd_container, old_and_new_debs[0])
    (advice,) = re.findall(
        r"^#   (sysctl -w net\..*)$", run("systemctl", "cat", "certmesh"), re.MULTILINE
    )
    run(*advice.split())  # it applies only to the container's network namespace
    run("certmesh", "init", "home", "--yes")
    run("certmesh", "up", "--timeout", "3m")
    run("certmesh", "--operator", "ann", "trust", "page", "--enable", "--port", "80")
    assert "certmesh" in run("curl", "-sSf", "--noproxy", "*", "http://127.0.0.1/")


@pytest.mark.long
def test_multi_user_systemd_unit_runs_each_process_as_its_own_user(
    systemd_container: SystemdContainer, old_and_new_debs: tuple[bytes, bytes]
) -> None:
    """Runs the setup steps in the unit's header comment, then `certmesh up` and `down`."""
    unit = USERS_UNIT.read_text()
    steps = "\n".join(re.findall(r"^#   (.*)$", unit, re.MULTILINE))
    systemd_container.check_output("sh", "-c", "cat > /srv/certmesh.deb", given=old_and_new_debs[0])
    # Files only, no user account.
    systemd_container.check_output("dpkg-deb", "--extract", "/srv/certmesh.deb", "/")
    systemd_container.check_output(
        "sh", "-c", "cat > /srv/certmesh-users.service", given=unit.encode()
    )
    systemd_container.check_output("install", "--directory", "/opt/certmesh/bin")
    systemd_container.check_output(
        "ln", "-s", "/usr/lib/certmesh/bin/certmesh", "/opt/certmesh/bin/certmesh"
    )
    systemd_container.check_output("bash", "-c", f"cd /srv\n{steps}")
    command = ("certmesh", "--home", "/etc/certmesh")
    owners = systemd_container.check_output("ps", "-eo", "user:20,args")
    for program, owner in USERS.items():
        assert re.search(rf"^{owner} .* -m {program} /etc/certmesh/", owners, re.MULTILINE), owners
    systemd_container.check_output(*command, "status")
    systemd_container.check_output(*command, "down")
    assert systemd_container.run("systemctl", "is-active", "certmesh").stdout.strip() == "inactive"
    systemd_container.check_output(*command, "up", "--timeout", "3m")
    assert systemd_container.check_output("systemctl", "is-active", "certmesh").strip() == "active"
    systemd_container.check_output(
        *command, "hook", "add", "note", "--user", "daemon", "--", "/usr/bin/id", "-un"
    )
    assert "daemon" in systemd_container.check_output(*command, "hook", "test", "-v", "note")
    add = (*command, "--operator", "ann", "cert", "add", "wiki", "--user", "daemon")
    systemd_container.check_output(*add, "--name", "wiki.home.internal", "--to", "/srv/wiki")
    key = systemd_container.check_output("stat", "-c", "%U %a", "/srv/wiki/key.pem")
    assert key.strip() == "daemon 600"
