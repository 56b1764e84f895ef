"""What `cert add --backend` says when clients cannot use a site, or its proxy needs a change."""

from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from broker.cli.commands.cert.services import output
from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.sites import messages
from broker.common.deploy.containers import Config, Container, State
from broker.common.display.name_resolution import NameResolution
from broker.common.host import listeners
from broker.common.proxy import answers, process
from broker.common.runtime.exit_codes import Exit
from broker.wire.certificates.deployments import DeploymentReport

RESULT = SiteResult(("https://wiki.local",), "caddy", "wiki:3000", "wiki.caddy", is_changed=True)
LAN = ("10.77.0.0/24",)
PRIVATE = ("172.16.0.0/12",)


class StatusPath(BaseHTTPRequestHandler):
    def do_HEAD(self):
        address, port = self.client_address
        self.send_response(204)
        self.send_header("Certmesh-Client", self.server.seen.format(address=address, port=port))
        self.end_headers()


@pytest.fixture
def server(monkeypatch):
    """Stand in for a published port, without TLS."""
    ask = answers._ask
    monkeypatch.setattr(
        answers, "_ask", lambda q: ask(q._replace(route=q.route._replace(is_tls=False)))
    )
    monkeypatch.setattr(answers.addresses, "detect_addresses", lambda: ("127.0.0.1",))
    with HTTPServer(("127.0.0.1", 0), StatusPath) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def ctx():
    return Mock(json=False, format_command=str)


def list_lines(ctx):
    return [call.args[0] for call in ctx.screen.line.call_args_list]


@pytest.mark.parametrize(
    ("seen", "admitted", "warnings", "status"),
    [
        pytest.param("172.19.0.1 1", LAN, 1, Exit.ATTENTION, id="relayed and refused"),
        pytest.param("172.19.0.1 1", PRIVATE, 1, Exit.OK, id="relayed and admitted"),
        pytest.param("172.19.0.1 1", (), 0, Exit.OK, id="open on purpose"),
        pytest.param("{address} {port}", LAN, 0, Exit.OK, id="forwarded"),
        pytest.param("{address} 1", LAN, 0, Exit.OK, id="address kept"),
        pytest.param("172.19.0.1 {port}", LAN, 0, Exit.OK, id="own request masqueraded"),
        pytest.param("", LAN, 0, Exit.OK, id="no header"),
        pytest.param("nonsense 1", LAN, 0, Exit.OK, id="bad header"),
    ],
)
def test_hidden_clients_are_reported_only_if_evident(
    ctx, server, tmp_path, seen, admitted, warnings, status
):
    server.seen = seen
    proxy = SimpleNamespace(
        title="caddy",
        engine="docker",
        has_own_network=True,
        find_public_port=lambda: server.server_port,
    )
    site = SimpleNamespace(check="", label="wiki", names=("wiki.local",), path=tmp_path)
    result = messages.add_relay_remark(ctx, proxy, site, admitted, RESULT)
    output.print_site(ctx, result, ())
    report = DeploymentReport("wiki", "served")
    assert output.print_site_problems(ctx, site, report, result) == status
    assert ctx.screen.warn.call_count == warnings
    assert ("is served" in list_lines(ctx)[0]) == (status == Exit.OK)


@pytest.mark.parametrize(
    ("state", "is_served"),
    [("resolves", True), ("unknown", True), ("elsewhere", False), ("unresolved", False)],
)
def test_url_is_not_served_if_its_name_does_not_lead_here(ctx, state, is_served):
    site = RESULT._replace(urls=("https://printer.local:8443", "https://wiki.lan:8443"))
    output.print_site(ctx, site, [NameResolution("printer.local", state, "")])
    served, *others = list_lines(ctx)
    assert "https://wiki.lan:8443" in served
    assert ("printer.local" in served) == is_served
    assert ["printer.local" in line for line in others] == ([] if is_served else [True])


@pytest.mark.parametrize("labels", [{"com.docker.compose.service": "front"}, None])
def test_setup_forces_compose_to_recreate_the_container(ctx, labels):
    container = Container("1", "/web-front-1", State("running"), config=Config(labels=labels))
    proxy = process.Proxy("caddy", None, "/usr/bin/docker", container)
    messages.print_setup(ctx, proxy, "wiki", "import sites", dry_run=False)
    warning = ctx.screen.warn.call_args.args[1]
    assert ("run docker compose up -d --force-recreate front" in warning) == bool(labels)


@pytest.mark.parametrize("bound", [["::"], []])
def test_stopped_proxy_is_to_be_started_only_if_its_port_is_free(monkeypatch, bound):
    monkeypatch.setattr(process, "find", lambda _: None)
    monkeypatch.setattr(listeners, "list_addresses", lambda _: bound)
    hint = process.build_stopped_error("nginx", "").hint
    assert ("--container" in hint) == bool(bound)
    assert ("systemctl start" in hint) != bool(bound)
