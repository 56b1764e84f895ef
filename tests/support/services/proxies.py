"""Run Caddy, Traefik and nginx with a printed configuration, in front of an echo server."""

import contextlib
import http.client
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.services.third_party_programs import (
    find_program_or_skip_test,
    run_server_process,
    wait_for_port,
)

SITE = "photos.home.arpa"
SITE_DIRECTORY = "/etc/ssl/certmesh/photos"


class _EchoUser(BaseHTTPRequestHandler):
    """Responds with every header that an application could take for `Remote-User`.

    It answers a request for a WebSocket with 202, to show that the request arrived as one.
    """

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        names = ("remote-user", "remote_user")
        body = ",".join(v for k, v in self.headers.items() if k.lower() in names).encode()
        self.send_response(202 if self.headers["Upgrade"] == "websocket" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_POST = do_GET  # noqa: N815 (the base class's names)

    def log_message(self, *_args: object) -> None:
        pass


@contextlib.contextmanager
def running_backend() -> Iterator[int]:
    """Run the application and yield its port."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _EchoUser) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@contextlib.contextmanager
def running_proxy(
    proxy: str, site: str, port: int, directory: Path, options: str = ""
) -> Iterator[None]:
    """Run a proxy on loopback with the configuration `site`, keeping its files in `directory`."""
    log = directory / f"{proxy}-{port}.log"
    with run_server_process(prepare_proxy(proxy, site, port, directory, options), log):
        wait_for_port(port, log)
        yield


def prepare_proxy(
    proxy: str, site: str, port: int, directory: Path, options: str = ""
) -> list[str]:
    """Write a proxy's configuration, with these global `options` for Caddy. Return its command."""
    program, file = find_program_or_skip_test(proxy), directory / f"{proxy}-{port}.yml"
    if proxy == "caddy":
        options += (
            "skip_install_trust\n"
            f"admin off\nauto_https off\ndefault_bind 127.0.0.1\nstorage file_system {directory}"
        )
        file.write_text(f"{{\n{options}\n}}\n{site}")
        homes = (f"XDG_CONFIG_HOME={directory}", f"XDG_DATA_HOME={directory}")
        command = ["env", *homes, program, "run", "--adapter", "caddyfile", "--config", str(file)]
    elif proxy == "traefik":
        file.write_text(site)
        command = [program, f"--providers.file.filename={file}", "--global.checknewversion=false"]
        command.append(f"--entrypoints.web.address=127.0.0.1:{port}")
    else:
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = "".join(f"{kind}_temp_path {directory}/{kind};\n" for kind in kinds)
        file.write_text(
            f"daemon off;\npid {directory}/nginx-{port}.pid;\nerror_log stderr;\nevents {{}}\n"
            f"http {{ access_log off; keepalive_timeout 600;\n{temporary}"
            f"{site.replace('listen ', 'listen 127.0.0.1:')} }}\n"
        )
        command = [program, "-e", "stderr", "-c", str(file)]
    return command


class Browser(contextlib.AbstractContextManager):
    """One TLS connection to the site. It never reconnects."""

    def __init__(self, port: int, ca_file: Path, identity: Path | None) -> None:
        context = ssl.create_default_context(cafile=ca_file)
        if identity:
            context.load_cert_chain(identity)
        self.page = ""
        self._connection = http.client.HTTPConnection(SITE, port)
        self._connection.auto_open = 0
        plain = socket.create_connection(("127.0.0.1", port), 30)
        self._connection.sock = context.wrap_socket(plain, server_hostname=SITE)

    def __exit__(self, *_details: object) -> None:
        self._connection.close()

    def get(
        self, path: str = "/", headers: Mapping[str, str] | None = None, upload: bytes | None = None
    ) -> str | int:
        """Return the user that the application saw, or any status other than 200."""
        self._connection.request("POST" if upload else "GET", path, upload, headers or {})
        response = self._connection.getresponse()
        self.page = response.read().decode(errors="replace")
        return self.page if response.status == 200 else response.status
