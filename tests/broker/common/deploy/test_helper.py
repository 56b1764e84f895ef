"""The root helper: what it accepts from a node, and what it does with the files."""

import importlib.util
import io
import os
import shutil
import socket
import subprocess
import sys

import msgspec
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12

from broker.cli.service import root_helper
from broker.common.deploy import files, helper, units
from broker.common.deploy.messages import DeployRequest, DeployResult, Destination
from broker.common.errors import ConflictError
from broker.server.rules.pki.authority import der_to_pem
from tests.support.pki.factories import create_test_ca
from tests.support.workers.tls_server_test_ca import TLSServerTestCA

PEM = der_to_pem(create_test_ca().root).encode()


@pytest.fixture
def tls(tmp_path):
    return tmp_path / "ssl" / "wiki"


@pytest.fixture
def send(tmp_path, tls):
    """Describe the service `wiki`, send a request or raw bytes, and return the result."""

    def send_request(request, **described):
        destination = Destination(str(tls), created=str(tls.parent), **described)
        (tmp_path / "wiki.json").write_bytes(msgspec.json.encode(destination))
        raw = request if isinstance(request, bytes) else msgspec.json.encode(request)
        sink = io.BytesIO()
        helper.serve(tmp_path, io.BytesIO(raw), sink)
        return msgspec.json.decode(sink.getvalue(), type=DeployResult)

    return send_request


@pytest.mark.parametrize(
    "request_",
    [
        DeployRequest("other", {"ca.pem": PEM}),
        DeployRequest("../wiki", {"ca.pem": PEM}),
        DeployRequest("wiki", {"../ca.pem": PEM}),
        DeployRequest("wiki", {"keystore.password": PEM}),
        DeployRequest("wiki", {"ca.pem": PEM + b"include /etc/other;\n"}),
        DeployRequest("wiki", {"ca.pem": PEM.replace(b"\n", b"\nuser root\n", 1)}),
        b'{"label": "wiki", "files": {}, "directory": "/etc"}',
        b"",
        b"[" * 100_000,
    ],
    ids=range(9),
)
def test_helper_refuses_anything_but_the_pem_files_of_a_described_service(send, tls, request_):
    assert send(request_).step == "copy"
    assert not tls.parent.exists()


def test_helper_refuses_an_oversized_request(send, tls, monkeypatch):
    monkeypatch.setattr(helper, "REQUEST_BYTES_MAX", 100)
    assert send(DeployRequest("wiki", {"ca.pem": PEM})).step == "copy"
    assert not tls.exists()


def test_helper_finishes_quietly_if_the_node_stops_before_the_reply(tmp_path, tls):
    destination = Destination(str(tls), created=str(tls.parent))
    (tmp_path / "wiki.json").write_bytes(msgspec.json.encode(destination))
    node, connection = socket.socketpair()
    with node:
        node.sendall(msgspec.json.encode(DeployRequest("wiki", {"ca.pem": PEM})))
    command = (sys.executable, "-m", "broker.deploy", tmp_path)
    with connection:
        done = subprocess.run(
            command, stdin=connection, stdout=connection, stderr=subprocess.PIPE, check=False
        )
    assert (done.returncode, done.stderr) == (0, b"")
    assert (tls / "ca.pem").read_bytes() == PEM


def test_verify_reports_a_changed_file_and_writes_nothing(send, tls):
    assert send(DeployRequest("wiki", {"ca.pem": PEM})) == DeployResult()
    assert send(DeployRequest("wiki", {"ca.pem": PEM}, verify=True)) == DeployResult()
    (tls / "ca.pem").write_text("other")
    assert send(DeployRequest("wiki", {"ca.pem": PEM}, verify=True)).step == "copy"
    assert (tls / "ca.pem").read_text() == "other"


def test_no_file_is_replaced_if_one_cannot_be_written(send, tls):
    send(DeployRequest("wiki", {"key.pem": PEM, "fullchain.pem": PEM}))
    (tls / ".fullchain.pem.new").mkdir()
    result = send(DeployRequest("wiki", {"key.pem": PEM * 2, "fullchain.pem": PEM * 2}))
    assert (result.step, (tls / "key.pem").read_bytes()) == ("copy", PEM)
    assert not (tls / ".key.pem.new").exists()


@pytest.mark.parametrize("chosen", [None, b"\xef\xbb\xbfchangeit\r\n"])
def test_keystore_is_rebuilt_with_the_same_password(send, tls, chosen):
    if chosen:
        tls.mkdir(parents=True)
        (tls / files.KEYSTORE_PASSWORD).write_bytes(chosen)
    ca, serials = TLSServerTestCA(), set()
    for _ in range(2):
        leaf = ca.issue_leaf("wiki")
        request = DeployRequest(
            "wiki", {"key.pem": leaf.key, "fullchain.pem": leaf.chain}, is_adding=True
        )
        assert send(request, pkcs12=True) == DeployResult()
        if not serials:
            password = b"changeit" if chosen else (tls / files.KEYSTORE_PASSWORD).read_bytes()
        keystore = pkcs12.load_pkcs12((tls / files.KEYSTORE).read_bytes(), password)
        serials.add(keystore.cert.certificate.serial_number)
    assert (len(serials), keystore.cert.friendly_name) == (2, b"wiki")
    assert (tls / files.KEYSTORE).stat().st_mode & 0o777 == 0o600


def test_keystore_password_is_as_readable_as_the_keystore(send, tls):
    leaf = TLSServerTestCA().issue_leaf("wiki")
    request = DeployRequest(
        "wiki", {"key.pem": leaf.key, "fullchain.pem": leaf.chain}, is_adding=True
    )
    send(request, pkcs12=True)
    send(request, pkcs12=True, group_readable=True)
    assert (tls / files.KEYSTORE_PASSWORD).stat().st_mode & 0o777 == 0o640


def test_keystore_password_that_java_cannot_use_is_refused(send, tls):
    tls.mkdir(parents=True)
    (tls / files.KEYSTORE_PASSWORD).write_text("Pässwort")
    leaf = TLSServerTestCA().issue_leaf("wiki")
    request = DeployRequest(
        "wiki", {"key.pem": leaf.key, "fullchain.pem": leaf.chain}, is_adding=True
    )
    assert send(request, pkcs12=True).step == "copy"
    assert not (tls / "key.pem").exists()


def test_lost_keystore_password_is_restored_or_reported_but_never_invented(send, tls, tmp_path):
    leaf = TLSServerTestCA().issue_leaf("wiki")
    pems, file = {"key.pem": leaf.key, "fullchain.pem": leaf.chain}, tls / files.KEYSTORE_PASSWORD
    send(DeployRequest("wiki", pems, is_adding=True), pkcs12=True)
    password, backup = file.read_bytes(), tmp_path / "wiki.password"
    shutil.rmtree(tls)
    assert send(DeployRequest("wiki", pems), pkcs12=True) == DeployResult()
    assert (file.read_bytes(), backup.stat().st_mode & 0o777) == (password, 0o600)
    file.unlink()
    backup.unlink()
    assert send(DeployRequest("wiki", pems), pkcs12=True).step == "copy"
    assert pkcs12.load_pkcs12((tls / files.KEYSTORE).read_bytes(), password).key


@pytest.mark.parametrize(
    ("after", "step"),
    [
        ("ActiveState=failed", "reload"),
        ("ActiveState=activating SubState=auto-restart Result=exit-code", "reload"),
        ("ActiveState=activating SubState=auto-restart Result=success", ""),
        ("ActiveState=active", ""),
    ],
)
def test_unit_that_crashes_after_a_successful_reload_fails_the_step(
    send, tmp_path, monkeypatch, after, step
):
    (tmp_path / "state").write_text("ActiveState=active\n")
    (tmp_path / "systemctl").write_text(
        rf"""#!/bin/sh
        case "$1" in
        show) echo Id=wiki.service; cat {tmp_path}/state ;;
        *) printf '%s\n' {after} >{tmp_path}/state ;;
        esac"""
    )
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(units, "SETTLE_MS", 0)
    assert send(DeployRequest("wiki", {"ca.pem": PEM}, reload=True), unit="wiki").step == step


@pytest.mark.skipif(os.geteuid() != 0, reason="changing file ownership requires root")
def test_helper_is_refused_if_the_nodes_user_owns_a_module_that_root_would_run(
    tmp_path, monkeypatch
):
    (file := tmp_path / "dependency.py").touch()
    module = importlib.util.module_from_spec(importlib.util.spec_from_file_location("dep", file))
    monkeypatch.setitem(sys.modules, "dep", module)
    shutil.chown(file, "nobody")
    with pytest.raises(ConflictError, match=r"dependency\.py"):
        root_helper.check_user_cannot_change_program("nobody")


def test_trust_store_follows_the_roots_without_a_renewal(send, tls):
    cas = [create_test_ca(), create_test_ca()]
    for trusted in (cas[:1], cas, cas[1:]):
        pem = "".join(der_to_pem(der) for ca in trusted for der in (ca.issuing, ca.root)).encode()
        request = DeployRequest("wiki", {"ca.pem": pem}, is_adding=True)
        assert send(request, pkcs12=True, truststore=True) == DeployResult()
        password = (tls / files.KEYSTORE_PASSWORD).read_bytes()
        *_, roots = pkcs12.load_key_and_certificates(
            (tls / files.TRUSTSTORE).read_bytes(), password
        )
        assert {root.public_bytes(Encoding.DER) for root in roots} == {ca.root for ca in trusted}
