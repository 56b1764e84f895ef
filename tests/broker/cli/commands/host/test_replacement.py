"""The survivor of two key holders lists what the lost one had, and its commands work."""

import re
import shlex

import pytest

from broker.cli.commands.cert.services.add import add
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import ServiceDescription
from broker.common.runtime.exit_codes import Exit
from broker.wire.base import Ack
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.ids import Service
from broker.wire.people.ssh_trust import AllowedRole, SSHHostReport
from tests.support.cli.real_console import running_console
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover

pytestmark = pytest.mark.long
PLACE = "/srv/my certs; $(id)"
WEB = ServiceDescription(
    "web", ("upload", "s3cret"), place=PLACE, user="www-data", unit="nginx", key="rsa2048"
)
SETUP = (
    "host names atlas --add files.home.arpa --yes",
    "cert grant mqtt@atlas --name mqtt.home.arpa --use client --lifetime 10d",
    "cert grant web@atlas --name wiki.home.arpa --name atlas.local --share",
)


def report_services(node) -> None:
    ssh = SSHHostReport("served", accepts_users=True, allow=(AllowedRole("root", "admins"),))
    web = DeploymentReport("web", "installed", place=PLACE, setup=WEB.setup)
    own = (node.peer.serial, wall_clock_s(), node.peer.not_after, "installed", "")
    node.ask(Service.RENEWAL, ReportOwnCertificate(True, *own, ssh=ssh, deployments=(web,)), Ack)


def test_lone_standby_replaces_the_primary_with_the_printed_commands(make_mesh, certmesh, home):
    def run(host: str, line: str):
        done = certmesh("--home", str(home / host), "--yes", *shlex.split(line, comments=True))
        assert done.status == Exit.OK, done
        return done

    def list_grants(host: str):
        guests = mesh[host].broker.ledger.list_services_of_member(mesh["atlas"].peer.member_id)
        return [(one.service, one.names, one.use, one.lifetime_s) for one in guests]

    mesh = make_mesh("birch")
    mesh.nominate_standby("birch")
    with running_console(mesh["atlas"].broker):
        for line in SETUP:
            run("atlas", line)
    grants = list_grants("atlas")
    report_services(mesh["atlas"])
    mesh.run(20_000)
    stop_primary_and_await_failover(mesh)
    with running_console(mesh["birch"].broker):
        run("birch", "standby promote")
        run("birch", "standby remove atlas")
        advice = run("birch", "invite create atlas --rejoin").err
        here, there = (
            re.findall(r"^  sudo certmesh (.*)", part, re.MULTILINE)
            for part in advice.split("on the new machine")
        )
        listed = run("birch", "host show atlas --json").body["replacement"]
        assert "standby nominate atlas" in here[-1]
        assert len(listed) == len(here + there)
        mesh.join("atlas", 9, rejoin=True)
        mesh.run(6_000)
        assert list_grants("birch") == []
        for line in here:
            run("birch", line)
    assert list_grants("birch") == grants != []
    assert "files.home.arpa" in mesh["birch"].broker.ledger.member_by_host("atlas").sans

    mqtt, web, ssh = (shlex.split(line, comments=True) for line in there)
    assert (ssh, mqtt) == (["ssh", "enable", "--allow", "root=admins"], ["cert", "add", "mqtt"])
    options = add.make_context("add", web[2:]).params
    expected = {"place": PLACE, "user": "www-data", "reload": ("nginx",), "key": "rsa2048"}
    assert {name: options[name] for name in expected} == expected
    assert ("COMMAND" in advice, "s3cret" in advice) == (True, False)


def test_command_that_probes_the_old_machines_address_says_so(make_mesh, certmesh, home):
    probes = {
        "lan": ("tcp://127.0.0.1:443", "tcp://10.77.0.1:443"),
        "six": ("postgresql://[fd00::1]:5432",),
        "local": ("tcp://127.0.0.1:443", "tcp://[::1]:443"),
        "named": ("tcp://named.home.arpa:443",),
        "malformed": ("tcp://",),
    }
    mesh = make_mesh("cedar")
    atlas = ("--home", str(home / "atlas"), "--yes")
    with running_console(mesh["atlas"].broker):
        for label in probes:
            grant = f"cert grant {label}@cedar --name {label}.home.arpa"
            assert certmesh(*atlas, *grant.split()).status == Exit.OK
        mesh["cedar"].deployments = tuple(
            DeploymentReport(label, "installed", probes=targets, setup=WEB.setup)
            for label, targets in probes.items()
        )
        mesh["cedar"].report_own_certificate()
        mesh.run(20_000)
        advice = certmesh(*atlas, "invite", "create", "cedar", "--rejoin").err
    notes = dict(re.findall(r"cert add (\w+) .*  # (.*)", advice))
    assert notes.keys() == probes.keys()
    assert {label for label, note in notes.items() if "--probe" in note} == {"lan", "six"}
    assert all("COMMAND" in note for note in notes.values())


def test_list_outlives_revocation_and_rejoining(make_mesh, certmesh, home):
    def run(line: str):
        done = certmesh("--home", str(home / "atlas"), "--yes", *line.split())
        assert done.status == Exit.OK, done
        return done

    mesh = make_mesh("cedar")
    with running_console(mesh["atlas"].broker):
        for label in ("web", "retired"):
            run(f"cert grant {label}@cedar --name {label}.home.arpa")
        run("device revoke retired --reason unused")
        report = DeploymentReport("web", "installed", place=PLACE, setup=WEB.setup)
        mesh["cedar"].deployments = (report,)
        mesh["cedar"].report_own_certificate()
        mesh.run(20_000)
        before = run("host show cedar --json").body["replacement"]
        run("host revoke cedar")
        mesh.run(20_000)
        assert run("host show cedar --json").body["replacement"] == before
        assert PLACE in run("invite create cedar --rejoin").err
        mesh.join("cedar", 9, rejoin=True)
        assert run("host show cedar --json").body["predecessor"] == before
        assert PLACE in run("host show cedar").out


def test_server_with_several_certificates_gets_all_files_before_its_first_reload(
    make_mesh, certmesh, home
):
    units = {"app": "nginx", "mail": "postfix", "wiki": "nginx.service"}
    mesh = make_mesh("cedar")
    atlas = ("--home", str(home / "atlas"), "--yes")
    with running_console(mesh["atlas"].broker):
        for label in units:
            grant = f"cert grant {label}@cedar --name {label}.home.arpa"
            assert certmesh(*atlas, *grant.split()).status == Exit.OK
        mesh["cedar"].deployments = tuple(
            DeploymentReport(
                label,
                "installed",
                place=f"/srv/{label}",
                setup=ServiceSetup(has_copies=True, units=(unit,), key="rsa2048"),
            )
            for label, unit in units.items()
        )
        mesh["cedar"].report_own_certificate()
        mesh.run(20_000)
        steps = certmesh(*atlas, "host", "show", "cedar", "--json").body["replacement"]
    assert [step["command"] for step in steps if step["place"] == "host"] == [
        "certmesh cert add wiki --to /srv/wiki --key rsa2048",
        *(f"certmesh cert add {s} --to /srv/{s} --reload {units[s]} --key rsa2048" for s in units),
    ]
