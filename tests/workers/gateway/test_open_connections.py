"""The check, a real broker and root's handler, with this process in the place of the proxy."""

import asyncio
import os
import select
import socket
import subprocess
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest

from broker.common.disconnect import handler, messages, sockets
from broker.common.proxy import process, root_sockets, site_records
from broker.common.settings.sections import Settings
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from broker.wire.revocation.checks import CLIENT_HEADER, UPGRADE_HEADER, GetCheckState
from broker.wire.revocation.site_lists import GetSiteLists, SiteListsReply
from tests.support.mesh import site_lists
from tests.support.mesh.guest_helpers import revoke
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import TIME_SCALE
from tests.support.revocation.clients import encode_header
from tests.support.revocation.cluster import Cluster
from workers.gateway.check import admission, closer, connections, server
from workers.shared.httpserver.limits import HTTPServerLimits


class Host:
    """A node with the sites `chat` and `wiki`, which admit anna and ben."""

    meter = None

    def __init__(self, mesh, listener, stack, unit_socket):
        self.mesh, self.node = mesh, mesh["atlas"]
        self.paths = self.node.broker.paths
        self.listener, self.stack, self.unit_socket = listener, stack, unit_socket
        self.proxy_pid = os.getpid()
        self.reports, self.requests = [], []
        self.root_delay_reports = 0
        self.phones = {person: self._make_phone(person) for person in ("anna", "ben")}
        for label in ("chat", "wiki"):
            site_lists.add_site(mesh, "atlas", label, "anna", "ben")
            self.record(label)

    def _make_phone(self, person):
        label = f"{person}-phone"
        request = IssueGuestCertificate(
            label, make_csr(label), use="client", person=person, operator="ann"
        )
        return self.node.ask(Service.CONSOLE, request, GuestCertificateIssued).issued

    def record(self, label, text=UPGRADE_HEADER, home=""):
        home = home or str(self.paths.home)
        site = site_records.SiteRecord(label, home, "", "nginx", __file__, "", (), "", text=text)
        (site_records.DIRECTORY / "new").write_bytes(msgspec.json.encode(site))
        (site_records.DIRECTORY / "new").replace(site_records.DIRECTORY / f"{label}.json")

    async def ask(self, request, reply):
        if isinstance(request, GetCheckState):
            self.reports.append(request.site_checks)
        return self.node.ask(Service.GATEWAY, request, reply)

    async def _serve_as_root(self, reader, writer):
        with closing(writer):
            request = msgspec.json.decode(await reader.read(), type=messages.Request)
            await until(lambda: len(self.reports) >= self.root_delay_reports)
            writer.write(msgspec.json.encode(handler.handle(self.paths.home, request)))
            self.requests.append(request)

    @asynccontextmanager
    async def running(self):
        check = server.RevocationCheck(Settings(), self.paths, self, HTTPServerLimits())
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        check.server.open(listener, None)
        check.start_refreshing()
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}/check/nginx/site:"
        try:
            async with await asyncio.start_unix_server(self._serve_as_root, self.unit_socket):
                yield
        finally:
            await check.close()

    def connect(self, source_port=0):
        """Return the client's end of a new connection to the proxy."""
        source = ("127.0.0.1", source_port)
        client = socket.create_connection(self.listener.getsockname(), source_address=source)
        self.stack.enter_context(self.listener.accept()[0])
        return self.stack.enter_context(client)

    async def visit(self, person, label="chat", client=None, upgrade="websocket"):
        client = client or self.connect()
        headers = {
            "X-Client-Cert": encode_header("nginx", self.phones[person].leaf),
            CLIENT_HEADER: name(client),
            UPGRADE_HEADER: upgrade,
        }
        async with aiohttp.request("GET", self.url + label, headers=headers) as response:
            assert response.status == 200
        return client

    async def settle(self):
        """Return the first report in which the present lists apply, and nothing is closing."""
        self.reports.clear()
        sequence = self.node.ask(Service.GATEWAY, GetSiteLists(), SiteListsReply).bundle_sequence

        def find():
            current = (one for one in self.reports if one and one.bundle_sequence == sequence)
            return next((one for one in current if not one.closing), None)

        return await until(find)


async def until(find):
    async with asyncio.timeout(20 * TIME_SCALE):
        while not (found := find()):  # noqa: ASYNC110 (nothing signals it)
            await asyncio.sleep(0.005)
    return found


def name(client):
    return "{} {}".format(*client.getsockname())


def is_open(client):
    return not select.select([client], [], [], 0)[0]


def reset(client):
    """Free the client's port at once."""
    port = client.getsockname()[1]
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    client.close()
    return port


@pytest.fixture(autouse=True)
def own_name():
    """Keep other test processes, which have the same name, from counting as the proxy's workers."""
    comm = Path("/proc/self/comm")
    before = comm.read_text().rstrip("\n")
    comm.write_text(f"proxy{os.getpid()}")
    yield
    comm.write_text(before)


@pytest.fixture
def host(home, monkeypatch):
    with install_fake_clock() as clock, ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        (home / "sites").mkdir()
        monkeypatch.setattr(site_records, "DIRECTORY", home / "sites")
        mesh = Cluster.create(home / "mesh", clock, standby=False)
        host = Host(mesh, listener, stack, str(home / "unit.sock"))
        monkeypatch.setattr(server, "REFRESH_S", 0.01)
        monkeypatch.setattr(root_sockets, "locate", lambda *_: host.unit_socket)
        monkeypatch.setattr(handler, "HTTPS_PORT", listener.getsockname()[1])
        monkeypatch.setattr(
            process, "find", lambda _: SimpleNamespace(program=SimpleNamespace(pid=host.proxy_pid))
        )
        yield host


REMOVALS = {
    "disallow": lambda host: site_lists.disallow(host.node, "ben", "chat"),
    "person": lambda host: site_lists.end_person(host.node, "ben"),
    "device": lambda host: revoke(host.node.broker, host.phones["ben"].serial),
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_removal_is_reported_done_only_once_its_connections_have_ended(host, removal):
    async def run():
        async with host.running():
            ended = [await host.visit("ben"), await host.visit("ben", upgrade="")]
            anna, wiki = await host.visit("anna"), await host.visit("ben", "wiki")
            host.root_delay_reports = 5
            REMOVALS[removal](host)
            assert not (await host.settle()).unclosable
            assert not any(map(is_open, ended))
            assert is_open(anna)
            assert is_open(wiki) == (removal == "disallow")

    asyncio.run(run())


def test_connection_is_remembered_across_a_restart(host):
    async def run():
        async with host.running():
            ben, anna = await host.visit("ben", upgrade=""), await host.visit("anna")
        site_lists.disallow(host.node, "ben", "chat")
        async with host.running():
            await until(lambda: not is_open(ben))
        assert is_open(anna)

    asyncio.run(run())


def test_upgraded_connection_is_saved_without_a_clean_exit(host):
    async def run():
        async with host.running():
            ben = await host.visit("ben")
            await until((host.paths.run / closer.FILE_NAME).exists)
            assert name(ben) in (host.paths.run / closer.FILE_NAME).read_text()

    asyncio.run(run())


def test_later_connection_from_the_same_port_is_closed_only_if_it_is_the_leavers(host, monkeypatch):
    monkeypatch.setattr(closer, "SURVEY_COUNT", 3)

    async def run():
        async with host.running():
            earlier = [await host.visit("ben") for _ in range(3)]
            await until(lambda: host.requests)
            await host.settle()
            unguarded, anna, ben = (host.connect(reset(client)) for client in earlier)
            await host.visit("anna", client=anna)
            await host.visit("ben", client=ben)
            site_lists.disallow(host.node, "ben", "chat")
            await host.settle()
            assert [is_open(client) for client in (unguarded, anna, ben)] == [True, True, False]

    asyncio.run(run())


def test_older_guard_is_unclosable_and_its_header_is_ignored(host):
    host.record("wiki", text="an older guard")

    async def run():
        async with host.running():
            anna = await host.visit("anna")
            await host.visit("ben", "wiki", client=anna)
            site_lists.end_person(host.node, "ben")
            assert (await host.settle()).unclosable == ("wiki",)
            assert is_open(anna)
            assert not host.requests
            host.record("wiki")
            earlier = host.connect()
            await host.visit("anna", "wiki")
            await until(lambda: host.requests)
            assert (await host.settle()).unclosable == ("wiki",)
            host.connect()  # to another site, and later
            reset(earlier)
            site_lists.disallow(host.node, "anna", "chat")
            assert (await host.settle()).unclosable == ()

    asyncio.run(run())


def test_site_that_is_opened_to_everyone_keeps_its_connections(host):
    async def run():
        async with host.running():
            ben = await host.visit("ben")
            host.record("chat", text="no guard")
            site_lists.empty_list(host.mesh, "atlas", "chat")
            await host.settle()
            assert is_open(ben)

    asyncio.run(run())


def test_failure_is_reported_and_retried(host, monkeypatch):
    def refuse(_):
        raise PermissionError

    monkeypatch.setattr(closer, "RETRY_MS", 0)

    async def run():
        async with host.running():
            ben = await host.visit("ben")
            with monkeypatch.context() as patch:
                patch.setattr(sockets, "close", refuse)
                site_lists.disallow(host.node, "ben", "chat")
                assert (await host.settle()).unclosable == ("chat",)
            await until(lambda: not is_open(ben))
            await until(lambda: not host.reports[-1].unclosable)

    asyncio.run(run())


def test_sites_are_unclosable_without_the_unit(host):
    async def run():
        async with host.running():
            os.unlink(host.unit_socket)  # noqa: PTH108
            assert (await host.settle()).unclosable == ("chat", "wiki")

    asyncio.run(run())


def test_removed_site_is_unclosable_only_if_a_connection_may_outlast_it(host):
    async def run():
        async with host.running():
            await host.visit("anna", "chat")
            await host.visit("anna", "wiki", upgrade="")
            for label in ("chat", "wiki"):
                (site_records.DIRECTORY / f"{label}.json").unlink()
            site_lists.disallow(host.node, "ben", "chat")
            assert (await host.settle()).unclosable == ("chat",)
            await host.visit("anna", "wiki")  # an edited file has stayed in use
            site_lists.disallow(host.node, "ben", "wiki")
            assert (await host.settle()).unclosable == ("chat", "wiki")

    asyncio.run(run())


def close_as_root(host, service, client):
    request = messages.Request((messages.Target(service, client, should_close=True),))
    return handler.handle(host.paths.home, request)


def test_root_closes_nothing_for_a_site_that_it_has_not_recorded_as_guarded(host):
    client = host.connect()
    host.record("open", text="no guard")
    host.record("foreign", home="/another/node")
    for service in ("open", "foreign", "unknown", "../sites/chat"):
        assert set(close_as_root(host, service, name(client)).failures) == {service}
    assert is_open(client)


def test_root_closes_only_the_proxys_sockets_on_the_sites_port(host):
    client = host.connect()
    another = ["sh", "-c", "printf proxy$$ >/proc/self/comm; echo; read -r line"]
    with subprocess.Popen(another, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as proxy:
        proxy.stdout.readline()
        host.proxy_pid = proxy.pid
        assert not close_as_root(host, "chat", name(client)).failures
    assert is_open(client)

    host.proxy_pid = os.getpid()
    host.listener = host.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    elsewhere = host.connect()
    for target in (name(elsewhere), "0.0.0.0 0", "1.2 3", f"::ffff:{name(client)}"):
        assert not close_as_root(host, "chat", target).failures
    assert is_open(elsewhere)
    assert not is_open(client)


def test_expiry_alone_ends_no_connection(host):
    state = host.node.ask(Service.GATEWAY, GetCheckState(), server.CheckState)
    checker = admission.CertificateChecker(
        state.issuers, b"", lists=site_lists.load_lists(host.node)
    )
    header = encode_header("nginx", host.phones["ben"].leaf)
    assert not checker.is_withdrawn("chat", "nginx", header, 1 << 40)
    assert checker.is_withdrawn("photos", "nginx", header, 1 << 40)


def test_full_table_keeps_its_entries_and_room_for_upgrades():
    table = connections.ConnectionTable(connections.Saved())
    visit = connections.Visit("chat", "nginx", "certificate")
    for port in range(connections.UPGRADED_MAX):
        table.add(f"10.0.0.1 {port}", visit, is_upgrade=False)
    table.add("10.0.0.2 1", visit, is_upgrade=True)
    clients = [target.client for target in table.build_request().targets]
    assert len(clients) == connections.ORDINARY_MAX + 1
    assert (clients[0], clients[-1]) == ("10.0.0.1 0", "10.0.0.2 1")
    assert table.list_missed() == {"chat"}


def test_labels_in_a_url_are_reported(host):
    async def run():
        async with host.running():
            url = host.url.removesuffix("site:") + f"phone,member:nas,,{'x' * 300}"
            async with aiohttp.request("GET", url) as response:
                assert response.status == 403
            report = await until(lambda: host.reports and host.reports[-1])
            assert (report.labels, report.asked) == (("member:nas", "phone"), ())

    asyncio.run(run())
