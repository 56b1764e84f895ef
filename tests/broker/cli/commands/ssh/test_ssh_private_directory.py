"""`ssh enable` lets the node search an `sshd_config.d` that has Red Hat's mode."""

import stat
from unittest.mock import Mock

import pytest

from broker.cli.ssh import install, plan, search_acl
from broker.common.errors import ConflictError, MeshError
from broker.common.host import openssh, sshd, sshd_usage
from broker.wire.people.ssh_trust import SSHAnchors

NODE_UID = 999


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "conf.d").mkdir(0o700)
    return tmp_path / "conf.d"


def read_mode(directory):
    return stat.S_IMODE(directory.stat().st_mode)


def test_only_our_own_acl_is_renewed_or_withdrawn(directory):
    assert not search_acl.is_needed(directory, 0)
    search_acl.grant(directory, NODE_UID)
    search_acl.withdraw(directory, NODE_UID + 1)
    assert (read_mode(directory), search_acl.is_needed(directory, NODE_UID)) == (0o710, False)
    directory.chmod(0o700)  # as a package update does
    assert search_acl.is_needed(directory, NODE_UID)
    assert not search_acl.is_needed(directory, NODE_UID + 1)
    search_acl.withdraw(directory, NODE_UID)
    assert search_acl.is_needed(directory, NODE_UID + 1)


def test_acl_is_undone_on_failure_and_does_not_count_as_a_later_change(directory, monkeypatch):
    main, drop_in = directory.with_name("main"), directory / "50-certmesh.conf"
    main.write_text(f"Include {directory}/*.conf")
    monkeypatch.setattr(openssh, "SERVER_DROP_IN", drop_in)
    monkeypatch.setattr(openssh, "write_krls", Mock())
    for module in ("client", "config", "server"):
        monkeypatch.setattr(install, module, Mock())
    install.config.render_ssh_config_files.return_value = {drop_in: "Port 22"}
    install.server.require_drop_in.side_effect = [ConflictError("not included"), None]
    daemon = sshd.Daemon(1, arguments=(f"-f{main}",))
    setup = openssh.SSHSetup("", "", openssh.SSHServer("", "", 22, "", ""), {}, SSHAnchors())
    planned = plan.SSHSetupPlan(setup, Mock(daemon=daemon), [], [], [], [], "", NODE_UID)

    with pytest.raises(MeshError):
        install._write_configuration(Mock(), planned, Mock())
    assert read_mode(directory) == 0o700
    installed = install._write_configuration(Mock(), planned, Mock())
    assert read_mode(directory) == 0o710
    assert sshd_usage.is_unchanged_since_enable(installed.server, daemon)
