"""TLS clients that judge a chain in a real handshake, with the interface of `ChainVerifier`."""

import contextlib
import ssl
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.pki.factories import get_cached_member_key
from tests.support.services.chain_verifiers import compile_mbed_tls_client, run_verifier
from tests.support.services.third_party_programs import (
    BUILD_TIMEOUT_S,
    DOWNLOAD_DIR,
    find_program_or_skip_test,
)

CLIENTS = (
    *("Python", "Node.js", "rustls", "Chromium"),
    *("wolfSSL-debian", "wolfSSL-current", "MbedTLS-debian", "MbedTLS-current"),
)
RESPONSE_BODY = "still here"

PYTHON_SOURCE = """
import socket, ssl, sys
plain = socket.create_connection(("127.0.0.1", int(sys.argv[3])))
ssl.create_default_context(cafile=sys.argv[1]).wrap_socket(plain, server_hostname=sys.argv[2])
"""
NODE_SOURCE = """
const [root, servername, port] = process.argv.slice(1);
const options = {host: "127.0.0.1", port, servername, ca: fs.readFileSync(root)};
tls.connect(options, () => process.exit(0));
"""
WOLFSSL_SOURCE = r"""
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <wolfssl/options.h>
#include <wolfssl/ssl.h>

/* A library from a newer Debian calls this, which older C libraries lack. */
#if !__GLIBC_PREREQ(2, 38)
long __isoc23_strtol(const char *text, char **end, int base) { return strtol(text, end, base); }
#endif

int main(int argc, char **argv) {
    struct sockaddr_in address = {AF_INET, htons(atoi(argv[3])), {htonl(INADDR_LOOPBACK)}};
    int plain = socket(AF_INET, SOCK_STREAM, 0);
    wolfSSL_Init();
    WOLFSSL_CTX *context = wolfSSL_CTX_new(wolfSSLv23_client_method());
    wolfSSL_CTX_set_verify(context, WOLFSSL_VERIFY_PEER, NULL);
    if (wolfSSL_CTX_load_verify_locations(context, argv[1], NULL) != WOLFSSL_SUCCESS) return 2;
    if (connect(plain, (struct sockaddr *)&address, sizeof address)) return 3;
    WOLFSSL *session = wolfSSL_new(context);
    wolfSSL_set_fd(session, plain);
    wolfSSL_check_domain_name(session, argv[2]);
    int result = wolfSSL_connect(session);
    if (result == WOLFSSL_SUCCESS) return 0;
    puts(wolfSSL_ERR_reason_error_string(wolfSSL_get_error(session, result)));
    return 1;
}
"""


class PageHandler(BaseHTTPRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(OSError):  # the client refused the chain, or left at once
            super().handle()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(RESPONSE_BODY.encode())


@contextlib.contextmanager
def serve_page(key_and_chain: Path) -> Iterator[int]:
    """Serve a page over HTTPS on loopback, and yield the port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(key_and_chain)
    with ThreadingHTTPServer(("127.0.0.1", 0), PageHandler) as server:
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


class HandshakeClient:
    """One of `CLIENTS`. Skips the test if it is not installed."""

    def __init__(self, library: str, workdir: Path) -> None:
        self.library = library
        self._workdir = workdir
        self._command = _prepare_command(library, workdir)

    def find_error(self, root: bytes, *served: bytes) -> str:
        """Return why a client that trusts only `root` rejects the chain, or "" if it does not.

        The leaf must be for the cached member key. The client asks for its first DNS name.
        """
        key = get_cached_member_key().private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
        )
        file = self._workdir / "served.pem"
        file.write_text(key.decode() + "".join(map(ssl.DER_cert_to_PEM_cert, served)))
        extensions = x509.load_der_x509_certificate(served[0]).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        with serve_page(file) as port:
            return self.connect(root, names.get_values_for_type(x509.DNSName)[0], port)

    def connect(self, root: bytes, name: str, port: int) -> str:
        """Ask a port on loopback for `name`, and return the client's error, or ""."""
        directory = Path(tempfile.mkdtemp(dir=self._workdir))
        (directory / "root.pem").write_text(ssl.DER_cert_to_PEM_cert(root))
        if self.library == "Chromium":
            return self._open_in_browser(directory, f"https://{name}:{port}/", name)
        result = run_verifier([*self._command, "root.pem", name, str(port)], directory)
        if self.library.startswith("MbedTLS"):
            return "" if result.stdout == "0" else f"error {result.stdout}"
        return f"{result.returncode}: {result.stdout}{result.stderr}" if result.returncode else ""

    def _open_in_browser(self, home: Path, url: str, name: str) -> str:
        (home / ".pki/nssdb").mkdir(parents=True)
        certutil = [find_program_or_skip_test("certutil"), "-d", "sql:.pki/nssdb"]
        for line in ("-N --empty-password", "-A -n root -t C,, -a -i root.pem"):
            run_verifier([*certutil, *line.split()], home).check_returncode()
        command = ["env", f"HOME={home}", "XDG_CONFIG_HOME=", "XDG_DATA_HOME=", *self._command]
        command += [f"--host-resolver-rules=MAP {name} 127.0.0.1, MAP * ~NOTFOUND"]
        result = run_verifier([*command, f"--user-data-dir={home}/browser", url], home)
        if RESPONSE_BODY in result.stdout:
            return ""
        assert "ERR_CERT_" in result.stdout + result.stderr, result.stderr
        return "the browser shows a certificate error"


def _prepare_command(library: str, workdir: Path) -> list[str]:
    match library:
        case "Python":
            return [sys.executable, "-c", PYTHON_SOURCE]
        case "Node.js":
            return [find_program_or_skip_test("node"), "-e", NODE_SOURCE]
        case "Chromium":
            options = "--headless=new --no-sandbox --disable-gpu --no-proxy-server --dump-dom"
            return [find_program_or_skip_test("chromium"), *options.split()]
        case "rustls":
            return [str(_find_download(library) / "bin/rustls-client")]
        case "MbedTLS-debian":
            return [str(compile_mbed_tls_client(workdir))]
        case "MbedTLS-current":
            return [str(compile_mbed_tls_client(workdir, _find_download(library) / "usr"))]
        case _:
            return [str(_compile_wolfssl_client(workdir, _find_download(library) / "usr"))]


def _find_download(library: str) -> Path:
    directory = DOWNLOAD_DIR / "tls-clients" / library.lower().replace("-", "_")
    if not directory.with_suffix(".done").exists():
        pytest.skip(f"{library} is not installed (try sh contrib/tls_clients.sh)")
    return directory


def _compile_wolfssl_client(workdir: Path, prefix: Path) -> Path:
    (workdir / "client.c").write_text(WOLFSSL_SOURCE)
    command = [find_program_or_skip_test("cc"), "client.c", "-o", "client", f"-I{prefix}/include"]
    command += [*map(str, prefix.glob("lib/*/libwolfssl.a")), "-lm"]
    subprocess.run(command, cwd=workdir, check=True, timeout=BUILD_TIMEOUT_S)
    return workdir / "client"
