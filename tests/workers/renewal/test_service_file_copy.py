"""Copying a service's files must not follow a symlink that the service's user controls."""

import os
from unittest.mock import Mock

import pytest

from broker.common.deploy.service import ServiceDescription
from broker.common.host.service_files import CERTIFICATE_FILES, SERVICES_DIR, TRUST_FILES
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.settings.sections import Settings
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.shared_reloads import SharedReloads

OTHER_UID = 65_534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create another's files")


@pytest.fixture
def deliver(tmp_path, paths):
    """A function that delivers a service's files to a directory and returns the error messages.

    `target/tls` has another service's key.
    """
    for directory in ("live", "service", "target/tls"):
        (tmp_path / directory).mkdir(parents=True)
    for name in CERTIFICATE_FILES:
        (tmp_path / "live" / name).write_text("new")
    (tmp_path / "target/tls/key.pem").write_text("old")
    (paths.certificates / SERVICES_DIR / "wiki").mkdir(parents=True)
    paths.trust.mkdir(parents=True, exist_ok=True)
    for name in TRUST_FILES:
        (paths.trust / name).write_text("new")
    environment = {"CERTMESH_LIVE_DIR": str(tmp_path / "live"), "CERTMESH_SERIAL": "01"}

    def deliver_to(directory, event="renewed"):
        config = ServiceDescription("wiki", (), "", str(directory), "")
        hooks = ServiceHooks(paths, Settings(), Mock(), MetricsRecorder(), config, SharedReloads())
        return [run.output for run in hooks.run("deploy", event, environment) if run.failed]

    return deliver_to


@needs_root
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("event", ["renewed", "crl_changed"])
@pytest.mark.parametrize("owned", ["service", "service/link"])
@pytest.mark.parametrize(("target", "rest"), [("target/tls", ""), ("target", "tls")])
def test_copy_refuses_a_symlink_that_another_user_controls(
    tmp_path, deliver, is_first, event, owned, target, rest
):
    """The first copy into a directory reads its `ca.pem` beforehand, unlike later copies."""
    if not is_first:
        assert deliver(tmp_path / "service") == []
    (tmp_path / "service/link").symlink_to(tmp_path / target)
    os.lchown(tmp_path / owned, OTHER_UID, OTHER_UID)
    (error,) = deliver(tmp_path / "service/link" / rest, event)
    assert "symlink" in error
    assert [path.read_text() for path in (tmp_path / "target/tls").iterdir()] == ["old"]


@pytest.mark.parametrize("relative", [True, False])
def test_copy_follows_a_symlink_of_the_current_user(tmp_path, deliver, relative):
    (tmp_path / "service/link").symlink_to("../target" if relative else tmp_path / "target")
    assert deliver(tmp_path / "service/link/tls") == []
    assert (tmp_path / "target/tls/key.pem").read_text() == "new"


def test_copy_fails_on_a_symlink_loop(tmp_path, deliver):
    (tmp_path / "loop").symlink_to("loop")
    (error,) = deliver(tmp_path / "loop")
    assert "symbolic links" in error
