"""ACME challenge validation against correct, failing, slow and redirecting servers."""

import sys
from collections.abc import Iterator

import pytest

from broker.wire.json_files import decode_json
from broker.wire.processes.work import ChallengeValidationResult
from tests.support.lab.host import LabHost
from tests.system.lab.challenge_server import SECRET
from tests.system.lab.network_layouts import ApplyLayout

pytestmark = [pytest.mark.mesh]
SERVER = "192.168.78.2"
VALIDATE_SCRIPT = """
import sys
from contextlib import closing
from functools import partial
import msgspec
from broker.common.settings.sections import Discovery
from broker.wire.processes.work import ValidateChallenge
from workers.shared.peers.threaded_calls import ThreadedCalls
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.validator.validation import ValidationAttempt
from workers.validator.loop import ABORT_AFTER_MS, to_validation_result
from workers.validator.resolver import NameResolver

challenge, name, token = sys.argv[1:]
item = ValidateChallenge("atlas", challenge, name, token, "right.thumbprint", ("192.168.0.0/16",))
with closing(ThreadedCalls()) as calls:
    sockets = OpenSockets()
    attempt = ValidationAttempt(NameResolver((), Discovery()), sockets)
    calls.start(1, sockets, partial(attempt.run, item), ABORT_AFTER_MS)
    while not (ended := calls.collect_finished()):
        calls.wait(500)
print(msgspec.json.encode(to_validation_result(item, ended[1])).decode())
"""
MAKE_CERTIFICATE = (
    *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=self-signed"),
    *("-days", "2", "-out", "cert.pem", "-keyout", "cert.pem.key"),
)


@pytest.fixture
def ca_and_challenge_hosts(network: ApplyLayout) -> Iterator[tuple[LabHost, LabHost]]:
    """The CA's host, and a host whose challenge server behaves as the token selects."""
    atlas, birch, _ = network("ipv4")
    birch.home.mkdir(exist_ok=True)
    command = " ".join(MAKE_CERTIFICATE)
    done = birch.execute(
        "sh", "-c", f"cd {birch.home} && {command} && cat cert.pem.key >> cert.pem"
    )
    assert done.returncode == 0, done.stderr
    certificate = str(birch.home / "cert.pem")
    with birch.background(
        sys.executable, "-m", "tests.system.lab.challenge_server", certificate
    ) as server:
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        yield atlas, birch


def test_validator_reports_each_failure_without_echoing_response_body(
    ca_and_challenge_hosts: tuple[LabHost, LabHost],
) -> None:
    atlas, _ = ca_and_challenge_hosts

    def validate(
        token: str, challenge: str = "http-01", name: str = SERVER
    ) -> ChallengeValidationResult:
        output = atlas.python(VALIDATE_SCRIPT, challenge, name, token)
        assert SECRET.decode() not in output
        return decode_json(output.encode(), ChallengeValidationResult)

    for token in ("plain", "secured"):
        assert validate(token) == ChallengeValidationResult(address=SERVER)
    for token, reason in (
        ("missing", f"{SERVER} returned HTTP 404"),
        ("other", "does not match the key authorization"),
        ("astray", "only redirects to the same URL"),
        ("slow", "timed out"),
    ):
        found = validate(token)
        assert reason in found.detail, (token, found)
        assert found.problem
    assert "did not negotiate acme-tls/1" in validate("plain", "tls-alpn-01").detail
    refused = validate("plain", name="192.168.78.3")
    assert "192.168.78.3 port 80: connection refused" in refused.detail
    assert not refused.final
