"""Sign-in with a real Keycloak, set up as its recipe says. It takes a minute of CPU to start."""

import json
import subprocess
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509

from broker.cli.commands import acme
from broker.cli.root_command import root
from broker.wire.people.login import REDIRECT_URI
from tests.support.cli.real_console import running_console
from tests.support.login.helpers import ALICE, let_time_pass, list_people
from tests.support.login.programs import open_laptop
from tests.support.login.servers import serve_login, write_provider_certificate
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.support.services.third_party_programs import DOWNLOAD_DIR, run_server_process
from workers.shared import oidc
from workers.shared.peers import external_post

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ARCHIVE = DOWNLOAD_DIR / "keycloak.tar.gz"
GROUPS_MAPPER = {
    "name": "groups",
    "protocol": "openid-connect",
    "protocolMapper": "oidc-group-membership-mapper",
    "config": {"claim.name": "groups", "full.path": "true", "id.token.claim": "true"},
}
CLIENT = {
    "clientId": "certmesh",
    "publicClient": True,
    "redirectUris": [REDIRECT_URI],
    "attributes": {"oauth2.device.authorization.grant.enabled": "true"},
    "protocolMappers": [GROUPS_MAPPER],
}
USER = {
    "username": "alice",
    "firstName": "A",
    "lastName": "A",
    "enabled": True,
    "email": ALICE,
    "emailVerified": True,
    "groups": ["/ops"],
    "credentials": [{"type": "password", "value": "alice"}],
}
REALM = {
    "realm": "home",
    "enabled": True,
    "groups": [{"name": "ops"}],
    "clients": [CLIENT],
    "users": [USER],
}


@pytest.mark.skipif(not ARCHIVE.exists(), reason="Keycloak is missing (sh contrib/keycloak.sh)")
def test_browser_and_device_flow(
    make_mesh: MakeMesh, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keycloak, port, log = home / "keycloak", reserve_ports(1), home / "keycloak.log"
    (keycloak / "data/import").mkdir(parents=True)
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", keycloak, "--strip-components=1"], check=True)
    (keycloak / "data/import/home.json").write_text(json.dumps(REALM))
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    write_provider_certificate(broker, home)
    monkeypatch.setattr(acme, "ensure_listening", lambda _ctx: True)
    monkeypatch.setattr(oidc, "TIMEOUT_S", 120)  # a new JVM is slow to answer
    monkeypatch.setattr(external_post, "CONNECT_S_MAX", 120)
    # The optimizing compiler only slows down a JVM that lives this briefly.
    monkeypatch.setenv("JAVA_OPTS_APPEND", "-XX:TieredStopAtLevel=1")
    command = (
        *(str(keycloak / "bin/kc.sh"), "start-dev", "--import-realm", "--http-host=127.0.0.1"),
        *(f"--http-port={reserve_ports(1)}", f"--https-port={port}"),
        f"--https-certificate-file={home}/provider.crt",
        f"--https-certificate-key-file={home}/provider.key",
    )

    def catch_up() -> None:
        let_time_pass(mesh, int((time.time_ns() / 1e9 - mesh.clock.wall()) * 1000))

    def enable(*options: str) -> str:
        catch_up()
        issuer = ("--issuer", f"https://127.0.0.1:{port}/realms/home")
        words = [
            "--home",
            str(broker.paths.home),
            "login",
            "enable",
            *issuer,
            "--client-id",
            "certmesh",
        ]
        return CliRunner().invoke(root, [*words, "--timeout", "150s", *options]).output

    with (
        run_server_process(command, log),
        running_console(broker),
        serve_login(broker, home / "acme") as server,
        open_laptop(home / "laptop") as laptop,
    ):
        eventually(lambda: "Listening on" in log.read_text(), within_s=600)
        assert "invalid_scope" in enable("--role", "ops=admins", "--scope", "groups")
        assert "HTTP status 400" in enable("--role", "ops=admins", "--client-id", "typo")
        assert "sign-in is enabled" in enable("--role", "ops=admins")
        pin = broker.ledger.mesh().pin
        laptop.set_up((f"step ca bootstrap --ca-url {server.url} --fingerprint {pin}",))
        assert "your groups ('/ops')" in laptop.read_refusal("ssh", "login")
        assert "sign-in is enabled" in enable("--role", "/ops=admins")
        laptop.sign_in()
        files = (home / "me.crt", home / "me.key")
        catch_up()
        laptop.step("ca", "certificate", "--console", "me", *map(str, files))
        leaf = x509.load_pem_x509_certificate(files[0].read_bytes())
        assert f"CN={ALICE}" in leaf.subject.rfc4514_string()
        assert [(one.label, one.roles) for one in list_people(broker).people] == [
            (ALICE, ("admins",))
        ]
