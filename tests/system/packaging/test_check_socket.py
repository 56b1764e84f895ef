"""systemd holds the revocation check's port while the node should run, and only then."""

from contextlib import ExitStack

import pytest

from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.home import PASSPHRASE, Home

pytestmark = [pytest.mark.timeout(900), *needs_debian_host, pytest.mark.long]

ASK = "curl -s -m 60 -o /dev/null -w '%{http_code}\\n' 127.0.0.1:7649/check/nginx || true"
ANSWERED = "403"
"""The request has no certificate."""


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    with ExitStack() as stack:
        home = Home(tmp_path_factory.mktemp("check"), stack)
        home.add_machine("atlas")
        init = "certmesh init home --profile just-me --passphrase-file - --kit /root/kit --yes"
        home.sh("atlas", init, PASSPHRASE)
        yield lambda script: home.sh("atlas", script).strip()


@pytest.fixture
def sh(machine):
    machine("certmesh down; certmesh trust check --enable --listen 7649; certmesh up --timeout 3m")
    return machine


def collect_answers(sh, command):
    script = f"""rm -f /root/done
        (while [ ! -e /root/done ]; do {ASK}; sleep 0.1; done) &
        trap 'touch /root/done; wait' EXIT
        ({command}) >&2"""
    return set(sh(script).split())


def is_open(sh, port=7649):
    return bool(sh(f"ss -Hltn sport = :{port}"))


@pytest.mark.parametrize("command", ["systemctl restart certmesh", "certmesh restart"])
def test_requests_wait_through_a_restart(sh, command):
    assert collect_answers(sh, f"{command}; certmesh up --timeout 3m") == {ANSWERED}


@pytest.mark.parametrize("command", ["systemctl stop certmesh", "certmesh down"])
def test_requests_do_not_start_a_stopped_node(sh, command):
    collect_answers(sh, command)

    assert not is_open(sh)
    assert sh("systemctl show certmesh -P ActiveState") == "inactive"


def test_port_follows_the_settings_at_once(sh):
    sh("certmesh config set listen.check 127.0.0.1:7650")
    eventually(lambda: is_open(sh, 7650) and not is_open(sh))

    sh("certmesh trust check --enable --listen 7649")
    assert sh(ASK) == ANSWERED


def test_disabling_closes_the_port_and_removes_the_unit(sh):
    sh("certmesh trust check --disable")

    eventually(lambda: not is_open(sh))
    assert sh("find /etc/systemd -name 'certmesh-check*'") == ""
    assert sh("systemctl show certmesh -P ActiveState") == "active"


def test_settings_cannot_make_root_open_a_privileged_port(sh):
    sh("certmesh down; certmesh config set listen.check 0.0.0.0:443; certmesh trust check --enable")

    assert sh("find /etc/systemd -name 'certmesh-check*'") == ""
