"""`doctor` connects to each service, because the node's last probe may predate a change."""

import socket
from types import SimpleNamespace

import pytest

from broker.cli.context import CLIContext
from broker.cli.doctor.services import check_deployments
from broker.host import service_files
from broker.wire.deployments import Deployment
from tests.cli.certificates.mutual_tls import (
    serve_one_mutual_tls_connection,
    write_key_and_certificate,
)

LIVE_SERIAL = 0x4C11E0AA


@pytest.fixture
def check(home):
    (home / "certmesh.toml").touch()
    paths = CLIContext(home_option=str(home)).paths
    live = service_files.find_directory(paths, "nas") / "web/live"
    live.parent.mkdir(parents=True)
    write_key_and_certificate(live, serial=LIVE_SERIAL, from_days=-1, to_days=10)

    def run(address, state, **fields):
        entry = Deployment("nas", "service", "web", state, probes=(f"tcp://{address}",), **fields)
        status = SimpleNamespace(node=SimpleNamespace(host="nas"), deployments=[entry])
        (finding,) = check_deployments(SimpleNamespace(status=status, paths=paths))
        return finding

    return run


def test_service_that_has_just_stopped_does_not_pass(check):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert check(f"127.0.0.1:{closed.getsockname()[1]}", "served").state == "warn"


def test_running_service_passes(check, tmp_path):
    write_key_and_certificate(tmp_path / "web", serial=LIVE_SERIAL, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "web") as address:
        assert check(address, "served").state == "ok"


@pytest.mark.parametrize(("serial", "may_be_fixed"), [(LIVE_SERIAL, True), (7, False)])
def test_fault_that_may_just_have_been_fixed_says_so(check, tmp_path, serial, may_be_fixed):
    write_key_and_certificate(tmp_path / "web", serial=serial, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "web") as address:
        finding = check(address, "stale", step="probe", problem="wrong", hint="reload it")
    assert finding.state == "fail"
    assert finding.hint.endswith("reload it")
    assert ("next probe" in finding.hint) == may_be_fixed
