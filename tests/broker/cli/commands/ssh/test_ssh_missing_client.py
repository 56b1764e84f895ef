"""`ssh enable` on a host that has only the server."""

from unittest.mock import Mock

import pytest

from broker.cli.ssh import plan
from broker.common.errors import NotFoundError
from broker.common.host import openssh


def test_missing_client_names_its_package(tmp_path, monkeypatch):
    (tmp_path / "sshd").touch(mode=0o755)
    monkeypatch.setattr(openssh, "build_openssh_search_path", lambda: str(tmp_path))
    with pytest.raises(NotFoundError) as raised:
        plan.make(Mock(), None, Mock())
    assert "openssh-client" in raised.value.hint
