"""Run step-ca in a temporary directory as a baseline, with its default durable database.

`make services` builds it if Go is available.
"""

import contextlib
import json
import os
import secrets
import shutil
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID
from joserfc import jwt
from joserfc.jwk import ECKey

from bench.https_load_generator import HTTPSClient, connect_https_client
from broker.common.clock import wall_clock_s

PROGRAMS = Path(__file__).parents[1] / ".services/usr/bin"
PORT = 17743
AUDIENCE = f"https://127.0.0.1:{PORT}/1.0/sign"
START_S = 30.0
TOKEN_S = 300


@dataclass
class StepCA:
    """A running step-ca.

    Attributes:
        home: Its STEPPATH directory.
        process: The server process.
        token_key: The provisioner key that signs one-time tokens.
    """

    home: Path
    process: subprocess.Popen[bytes]
    token_key: ECKey

    @property
    def root(self) -> str:
        """The root certificate in PEM format."""
        return (self.home / "certs/root_ca.crt").read_text()

    def make_anonymous_tls_context(self) -> ssl.SSLContext:
        """Return a TLS context without a client certificate."""
        return ssl.create_default_context(cadata=self.root)

    def token(self, name: str) -> str:
        """Return a one-time token for a certificate."""
        now = wall_clock_s()
        claims = {"iss": "bench", "aud": AUDIENCE, "sub": name, "sans": [name], "iat": now}
        times = {"nbf": now - 5, "exp": now + TOKEN_S, "jti": secrets.token_hex(16)}
        header = {"alg": "ES256", "kid": self.token_key.thumbprint()}
        return jwt.encode(header, claims | times, self.token_key)

    def make_mtls_client_context(self, name: str) -> ssl.SSLContext:
        """Return a TLS context with a newly issued client certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        caller = connect_https_client(
            PORT, self.make_anonymous_tls_context(), "127.0.0.1", "127.0.0.1"
        )
        with caller.tls_socket:
            caller.send(
                "/1.0/sign", make_sign_request_body(self.token(name), make_csr_pem(name, key))
            )
            answer = json.loads(caller.receive_response_body())
        context = self.make_anonymous_tls_context()
        with tempfile.NamedTemporaryFile(dir=self.home) as pair:
            pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
            Path(pair.name).write_bytes("".join(answer["certChain"]).encode() + pem)
            context.load_cert_chain(pair.name)
        return context


def make_csr_pem(name: str, key: ec.EllipticCurvePrivateKey | None = None) -> str:
    """Return a PEM CSR, generating a key unless one is given."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    names = x509.SubjectAlternativeName([x509.DNSName(name)])
    builder = x509.CertificateSigningRequestBuilder(subject).add_extension(names, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def make_sign_request_body(token: str, csr: str) -> bytes:
    """Return the request body for /1.0/sign."""
    return json.dumps({"csr": csr, "ott": token}).encode()


def make_rekey_request_body(csr: str) -> bytes:
    """Return the request body for /1.0/rekey."""
    return json.dumps({"csr": csr}).encode()


@contextlib.contextmanager
def running_step_ca(*flags: str) -> Iterator[StepCA]:
    """Run `step ca init`, then start step-ca with the given flags."""
    if not (PROGRAMS / "step-ca").exists():
        raise RuntimeError("step-ca is missing; run: make services")
    home = Path(tempfile.mkdtemp(prefix="cmq-", dir="/tmp"))
    environment = {**os.environ, "STEPPATH": str(home)}
    password_file = home / "password"
    password_file.write_text(secrets.token_hex(16))
    try:
        args = ["ca", "init", "--name", "peer", "--dns", "127.0.0.1", "--provisioner", "bench"]
        args += ["--address", f"127.0.0.1:{PORT}", "--deployment-type", "standalone"]
        args += [
            "--password-file",
            str(password_file),
            "--provisioner-password-file",
            str(password_file),
        ]
        subprocess.run([PROGRAMS / "step", *args], env=environment, check=True, capture_output=True)
        key = _configure_provisioners(home / "config/ca.json")
        program = [str(PROGRAMS / "step-ca"), str(home / "config/ca.json")]
        program += ["--password-file", str(password_file), *flags]
        with (home / "log").open("wb") as log:
            process = subprocess.Popen(program, env=environment, stdout=log, stderr=log)
        try:
            peer = StepCA(home, process, key)
            _wait_until_listening(peer)
            yield peer
        finally:
            process.terminate()
            process.wait(20)
    finally:
        shutil.rmtree(home, ignore_errors=True)


def _configure_provisioners(file: Path) -> ECKey:
    """Configure a provisioner with a new key, because the generated key is encrypted."""
    key = ECKey.generate_key("P-256")
    settings: dict[str, Any] = json.loads(file.read_bytes())
    public = {**key.as_dict(private=False), "use": "sig", "alg": "ES256", "kid": key.thumbprint()}
    tokens = {"type": "JWK", "name": "bench", "key": public}
    settings["authority"]["provisioners"] = [tokens, {"type": "ACME", "name": "acme"}]
    file.write_text(json.dumps(settings))
    return key


def _wait_until_listening(peer: StepCA) -> None:
    until = time.perf_counter() + START_S
    while True:
        try:
            caller: HTTPSClient = connect_https_client(
                PORT, peer.make_anonymous_tls_context(), "127.0.0.1", "127.0.0.1"
            )
        except OSError:
            if peer.process.poll() is not None or time.perf_counter() > until:
                raise RuntimeError((peer.home / "log").read_text()[-2000:]) from None
        else:
            caller.tls_socket.close()
            return
