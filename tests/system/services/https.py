"""An nginx HTTPS server, and clients that trust a single root certificate."""

import contextlib
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.support.services.handshake_clients import RESPONSE_BODY
from tests.support.services.third_party_programs import (
    compile_go_program,
    find_program_or_skip_test,
    run_server_process,
    wait_for_port,
)

NGINX = """
daemon off; error_log stderr; pid {place}/pid;
events {{}}
http {{
    access_log off; client_body_temp_path {place}; proxy_temp_path {place};
    fastcgi_temp_path {place}; uwsgi_temp_path {place}; scgi_temp_path {place};
    {sites}
}}
"""
SITE = """server {{
        listen {listen} ssl;
        ssl_certificate {chain};
        ssl_certificate_key {key};
        return 200 "{answer}";
    }}"""
GO = """
package main

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"net/http"
	"os"
)

func main() {
	root, _ := os.ReadFile(os.Args[1])
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(root)
	client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}}
	answer, err := client.Get(os.Args[2])
	if err != nil { log.Fatal(err) }
	io.Copy(os.Stdout, answer.Body)
}
"""
PYTHON = """
import ssl, sys, urllib.request
context = ssl.create_default_context(cafile=sys.argv[1])
print(urllib.request.urlopen(sys.argv[2], context=context).read().decode())
"""


@contextlib.contextmanager
def run_nginx(workdir: Path, sites: Mapping[str, tuple[Path, Path]]) -> Iterator[None]:
    """Run nginx with a certificate chain and key for each `address:port`."""
    config, log = workdir / "nginx.conf", workdir / "nginx.log"
    text = "".join(
        SITE.format(listen=listen, chain=chain, key=key, answer=RESPONSE_BODY)
        for listen, (chain, key) in sites.items()
    )
    config.write_text(NGINX.format(place=workdir, sites=text))
    with run_server_process(
        [find_program_or_skip_test("nginx"), "-p", str(workdir), "-c", str(config)], log
    ):
        for listen in sites:
            address, _, port = listen.rpartition(":")
            wait_for_port(int(port), log, address)
        yield


def build_https_client_commands(workdir: Path) -> dict[str, list[str]]:
    """Return client commands. Each takes a root certificate file and a URL as further arguments."""
    (workdir / "client.go").write_text(GO)
    compile_go_program(workdir / "client.go", workdir / "client")
    return {
        "curl": [find_program_or_skip_test("curl"), "--silent", "--show-error", "--cacert"],
        "python": [sys.executable, "-c", PYTHON],
        "go": [str(workdir / "client")],
    }
