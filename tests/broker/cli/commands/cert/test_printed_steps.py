"""The printed steps fit the services that a host already has."""

import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from broker.cli.commands.cert.services import output, presets
from broker.cli.context import CLIContext
from broker.common.deploy.service import ServiceDescription
from broker.common.host import tls_probe
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.certificates.deployments import DeploymentReport
from tests.support.workers.service_cert_harness import ServiceCertHarness

DOCS = "docs.home.internal"


@pytest.mark.parametrize(
    ("name", "unit", "place", "is_used"),
    [
        (DOCS, "nginx", "/srv/tls", True),
        ("wiki.home.internal", "nginx", "/srv/tls", False),
        (DOCS, "app", "/srv/tls", False),
        (DOCS, "nginx", "/srv/tls; include /tmp", False),
    ],
)
def test_protected_site_reads_the_files_of_its_service(
    certmesh, member_home, settings, name, unit, place, is_used
):
    worker = ServiceCertHarness(member_home, settings)
    worker.names = (name,)
    worker.add()
    worker.configure(place=place, unit=unit)
    done = certmesh("trust", "check", "--for", "nginx", "--site", DOCS, "--yes")
    directory = place if is_used else "/etc/ssl/certmesh/docs"
    assert f"ssl_certificate_key {directory}/key.pem;" in done.out
    assert ("cert add" in done.err) != is_used


@pytest.mark.parametrize(
    ("report", "has_steps"),
    [
        (DeploymentReport("app", "stale", detail="another certificate"), True),
        (DeploymentReport("app", "installed", detail="no answer"), True),
        (DeploymentReport("app", "served", detail="admits all", fails_crl_test=True), False),
        (DeploymentReport("app", "served"), False),
    ],
)
def test_unit_without_a_preset_gets_steps_too(tmp_path, capsys, monkeypatch, report, has_steps):
    monkeypatch.setattr(output.unit_warnings, "find", lambda _: ())
    ctx = CLIContext(home_option=str(tmp_path))
    service = SimpleNamespace(path=tmp_path, read_leaf=lambda: None)
    config = ServiceDescription("app", unit="app")
    output.print_next_steps(ctx, service, config, report, None, presets.Instructions(""))
    notes = capsys.readouterr().err
    assert ("key.pem" in notes, notes.endswith("cert renew app\n")) == (has_steps, has_steps)


def test_advice_stays_next_to_its_lines_in_a_pipe(tmp_path, monkeypatch):
    ctx, log = CLIContext(home_option=str(tmp_path)), tmp_path / "log"
    service, config = SimpleNamespace(path=tmp_path), ServiceDescription("web")
    report = DeploymentReport("web", "stale", detail="another certificate")
    steps = presets.Instructions("advice", settings="lines")
    with log.open("a") as out, log.open("a") as err, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", out)
        patch.setattr(sys, "stderr", err)
        ctx.screen.line("issued")
        output.print_next_steps(ctx, service, config, report, "nginx", steps)
    assert "advice\nlines\n" in log.read_text()


def test_port_that_still_speaks_http_is_explained():
    def answer(server):
        with server.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(30)
        pool.submit(answer, server)
        target = parse_tls_probe_target(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        _, problem = tls_probe.fetch_presented_chains(
            target, [target.host], DOCS, timeout_s=30, total_s=60
        )
    assert "does not use TLS" in problem


@pytest.mark.parametrize(
    ("name", "options", "is_used"),
    [
        ("*.home.internal", {"unit": "traefik"}, True),
        ("wiki.home.internal", {"root_command": ("touch", "/etc/traefik/tls.yml")}, True),
        ("wiki.home.internal", {"container": "edge", "probes": ("tcp://127.0.0.1:443",)}, True),
        ("wiki.home.internal", {"container": "app", "probes": ("tcp://127.0.0.1:8123",)}, False),
        ("wiki.home.internal", {}, True),
        (DOCS, {"unit": "traefik"}, False),
    ],
)
def test_protected_site_replaces_no_service(
    certmesh, member_home, settings, name, options, is_used
):
    worker = ServiceCertHarness(member_home, settings)
    worker.names = (name,)
    worker.add()
    worker.configure(place="/srv/tls", **options)
    done = certmesh("trust", "check", "--for", "traefik", "--site", "wiki.home.internal", "--yes")
    assert f"{'/srv/tls' if is_used else '/etc/ssl/certmesh/wiki-2'}/key.pem" in done.out
    assert re.findall(r"cert add (\S+)", done.err) == ([] if is_used else ["wiki-2"])
