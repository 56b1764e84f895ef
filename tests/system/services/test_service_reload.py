"""Check that the servers in docs/recipes load renewals without dropping connections."""

import contextlib
import http.server
import os
import shutil
import ssl
import sys
import tempfile
import threading
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import override

import pytest

from broker.common.settings.loading import parse_settings
from tests.support.polling import eventually
from tests.support.services.doc_examples import (
    adapt_doc_example_for_test,
    read_hook_settings,
    read_recipe_block,
)
from tests.support.services.third_party_programs import (
    compile_go_program,
    find_program_or_skip_test,
    run_server_process,
    wait_for_port,
)
from tests.system.services.mesh import (
    Node,
    build_http_get_request,
    connect,
    rejects_anonymous_client,
    write_nginx_config,
)
from tests.system.services.postgres_server import PostgresServer

pytestmark = [pytest.mark.faults, pytest.mark.mesh]

LARGE_FILE_BYTES = 64 * 1024 * 1024
"""Larger than the socket buffers, so the server is still sending when it reloads."""

NodeFactory = Callable[[str], Node]


@pytest.fixture
def workdir() -> Iterator[Path]:
    """Provide a directory that servers running as other users can enter."""
    directory = Path(tempfile.mkdtemp(prefix="cmw-", dir="/tmp"))
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


def create_document_root(workdir: Path) -> Path:
    """Create a document root with an index page and one large file."""
    site = workdir / "site"
    site.mkdir()
    with (site / "big").open("wb") as file:
        file.truncate(LARGE_FILE_BYTES)
    (site / "index.html").write_text("here\n")
    return site


def start_large_file_download(node: Node) -> tuple[ssl.SSLSocket, bytes]:
    """Request the large file and read only the headers and first bytes."""
    connection = connect(node)
    connection.settimeout(60)
    connection.sendall(build_http_get_request(node, "/big"))
    head = b""
    while b"\r\n\r\n" not in head:
        head += connection.recv(4096)
    assert head.startswith(b"HTTP/1.1 200"), head
    return connection, head.partition(b"\r\n\r\n")[2]


def finish_download_and_count_bytes(connection: ssl.SSLSocket, received: bytes) -> int:
    """Finish the download and return its total size."""
    count = len(received)
    while count < LARGE_FILE_BYTES:
        part = connection.recv(1024 * 1024)
        if not part:
            break
        count += len(part)
    return count


def check_renewal_during_download(node: Node) -> None:
    """Require a client certificate, then renew twice without interrupting a download."""
    eventually(lambda: node.fetch_served_serial() == node.serial)
    assert rejects_anonymous_client(node)
    connection, received = start_large_file_download(node)
    with connection:
        first = node.renew()
        assert node.renew() != first
        assert finish_download_and_count_bytes(connection, received) == LARGE_FILE_BYTES


def test_nginx_with_mutual_tls_loads_renewal_without_dropping_a_download(
    make_node: NodeFactory, workdir: Path
) -> None:
    program, node = find_program_or_skip_test("nginx"), make_node("tcp")
    configuration = write_nginx_config(node, workdir, create_document_root(workdir))
    log = workdir / "nginx.log"
    with run_server_process([program, "-c", str(configuration), "-g", "daemon off;"], log):
        wait_for_port(node.port, log)
        with connect(node) as connection:
            connection.sendall(build_http_get_request(node, "/"))
            assert b"hello CN=" in connection.recv(4096)
        node.add_documented_hook(program, "-c", str(configuration), "-s", "reload")
        check_renewal_during_download(node)


def test_nginx_without_mutual_tls_accepts_anonymous_clients_and_loads_renewal(
    make_node: NodeFactory, workdir: Path
) -> None:
    program, node = find_program_or_skip_test("nginx"), make_node("tcp")
    configuration = write_nginx_config(
        node, workdir, create_document_root(workdir), mutual_tls=False
    )
    log = workdir / "nginx.log"
    with run_server_process([program, "-c", str(configuration), "-g", "daemon off;"], log):
        wait_for_port(node.port, log)
        with connect(node, member=False) as connection:
            connection.sendall(build_http_get_request(node, "/"))
            assert connection.recv(4096).startswith(b"HTTP/1.1 200")
        node.add_documented_hook(program, "-c", str(configuration), "-s", "reload")
        node.renew()


@contextlib.contextmanager
def run_large_file_backend() -> Iterator[int]:
    """Run an HTTP backend that serves the large file, and yield its port."""

    class LargeFileHandler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            size = LARGE_FILE_BYTES if self.path == "/big" else 5
            self.send_response(200)
            self.send_header("Content-Length", str(size))
            self.end_headers()
            with contextlib.suppress(OSError):
                for _ in range(max(1, size // 65_536)):
                    self.wfile.write(bytes(min(size, 65_536)))

        @override
        def log_message(self, *_: object) -> None:
            return

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), LargeFileHandler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


def test_haproxy_loads_renewed_certificate_without_dropping_a_download(
    make_node: NodeFactory, workdir: Path
) -> None:
    program, node = find_program_or_skip_test("haproxy"), make_node("tcp")
    with run_large_file_backend() as backend_port:
        block = read_recipe_block("haproxy", "haproxy")
        text = adapt_doc_example_for_test(
            block, node.home, node.port, {"127.0.0.1:8080": f"127.0.0.1:{backend_port}"}
        )
        configuration, pid = workdir / "haproxy.cfg", workdir / "haproxy.pid"
        timeouts = "timeout connect 5s\ntimeout client 60s\ntimeout server 60s"
        configuration.write_text(f"defaults\n{timeouts}\n\n{text}")
        log = workdir / "haproxy.log"
        command = [program, "-W", "-f", str(configuration), "-p", str(pid)]
        with run_server_process(command, log) as main:
            wait_for_port(node.port, log)
            # HAProxy ignores the signal while it is still busy with the previous reload.
            count = f"$(grep -c Reloading {log})"
            reload = f"n={count}; while [ {count} = $n ]; do kill -USR2 {main}; sleep 0.2; done"
            node.add_documented_hook("/bin/sh", "-c", reload)
            check_renewal_during_download(node)


def test_caddy_loads_renewed_certificate_without_dropping_a_download(
    make_node: NodeFactory, workdir: Path
) -> None:
    """The configuration is unchanged, so Caddy rereads the files only with --force."""
    program, node = find_program_or_skip_test("caddy"), make_node("tcp")
    site = create_document_root(workdir)
    replacements = {"/var/www/html": str(site), "localhost:2019": f"unix/{workdir}/admin.sock"}
    configuration = workdir / "Caddyfile"
    configuration.write_text(
        adapt_doc_example_for_test(
            read_recipe_block("caddy", "caddy"), node.home, node.port, replacements
        )
    )
    log, reload = workdir / "caddy.log", ["reload", "--force", "--config", str(configuration)]
    hook = workdir / "hook"
    hook.write_text(f'#!/bin/sh\nHOME={workdir} exec {program} "$@"\n')
    hook.chmod(0o755)
    with run_server_process([str(hook), "run", "--config", str(configuration)], log):
        wait_for_port(node.port, log)
        node.add_documented_hook(str(hook), *reload)
        check_renewal_during_download(node)


def test_python_server_serves_renewal_after_sighup(make_node: NodeFactory, workdir: Path) -> None:
    node, site = make_node("tcp"), create_document_root(workdir)
    script = workdir / "app.py"
    script.write_text(
        adapt_doc_example_for_test(
            read_recipe_block("python-server", "python"), node.home, node.port
        )
    )
    log = workdir / "app.log"
    command = ["/bin/sh", "-c", f"cd {site} && exec {sys.executable} {script}"]
    with run_server_process(command, log) as pid:
        wait_for_port(node.port, log)
        node.add_documented_hook("/bin/kill", "-HUP", str(pid))
        check_renewal_during_download(node)


def test_go_server_serves_renewal_without_hook(make_node: NodeFactory, workdir: Path) -> None:
    node, site = make_node("tcp"), create_document_root(workdir)
    source, program = workdir / "app.go", workdir / "app"
    replacements = {"/var/www/html": str(site)}
    source.write_text(
        adapt_doc_example_for_test(
            read_recipe_block("go-server", "go"), node.home, node.port, replacements
        )
    )
    compile_go_program(source, program)
    log = workdir / "app.log"
    with run_server_process([str(program)], log):
        wait_for_port(node.port, log)
        check_renewal_during_download(node)


def test_nodejs_server_serves_renewal_after_sighup(make_node: NodeFactory, workdir: Path) -> None:
    program, node = find_program_or_skip_test("node"), make_node("tcp")
    script = workdir / "app.mjs"
    script.write_text(
        adapt_doc_example_for_test(read_recipe_block("nodejs-server", "js"), node.home, node.port)
    )
    log = workdir / "app.log"
    with run_server_process([program, str(script)], log) as pid:
        wait_for_port(node.port, log)
        node.add_documented_hook("/bin/kill", "-HUP", str(pid))
        eventually(lambda: node.fetch_served_serial() == node.serial)
        assert rejects_anonymous_client(node)
        first = node.renew()
        assert node.renew() != first


@pytest.mark.skipif(os.geteuid() != 0, reason="copying the key for another user needs root")
def test_postgresql_reload_serves_renewal_and_keeps_sessions(
    make_node: NodeFactory, workdir: Path
) -> None:
    database = PostgresServer(
        workdir,
        find_program_or_skip_test("postgres"),
        find_program_or_skip_test("initdb"),
        find_program_or_skip_test("psql"),
    )
    node = make_node("")
    database.create_cluster(node)
    database.add_certificate(node)
    with database.running(node), database.session(node, "reports", "analyst") as query:
        assert query("select 41 + 1;") == "42"
        database.add_certificate(node, "--probe", f"postgresql://127.0.0.1:{node.port}")
        assert node.pool.certmesh("cert", "renew", "db")["renewed"]
        assert node.pool.certmesh("cert", "list")["services"][0]["served"] == "served"
        assert query("select 42 + 1;") == "43"
        with database.session(node, "postgres", "postgres") as namesake:
            assert namesake("select 1;") == ""
        assert 'no match in usermap "mesh"' in (workdir / "postgres.log").read_text()


def test_documented_hook_is_valid_settings() -> None:
    assert parse_settings(tomllib.loads(read_hook_settings()), "the manual").renewal.probe
