"""What `ssh disable` does to revoked keys, with /etc/ssh in a temporary directory and no sshd."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.cli.ssh import install, plan, revoked_keys, server
from broker.common.host import openssh
from broker.wire.people.ssh_formats import encode_krl
from broker.wire.people.ssh_trust import SSHRevocations, SSHTrust

REVOKED = SSHRevocations(("ab" * 32, "cd" * 32))
KRL = encode_krl(SSHRevocations(REVOKED.keys, key_ids=("alice",)))


@pytest.fixture(autouse=True)
def _enabled(tmp_path, monkeypatch):
    for name, value in [*vars(openssh).items()]:
        if isinstance(value, Path):
            monkeypatch.setattr(openssh, name, tmp_path / name)
    monkeypatch.setattr(install, "run_as_root_if_started_as_root", lambda: nullcontext(1))
    monkeypatch.setattr(install, "find_installed_systemd_unit", lambda _home: None)
    monkeypatch.setattr(install, "polkit", Mock())
    monkeypatch.setattr(server, "find_daemon", lambda _setup: None)
    openssh.SERVER_DROP_IN.write_text(f"TrustedUserCAKeys ca\nRevokedKeys {openssh.USER_KRL}\n")
    openssh.USER_KRL.write_bytes(KRL)


def test_revoked_keys_work_again_on_request(certmesh):
    assert "authorized_keys" in certmesh("ssh", "disable", "--readmit-revoked").err
    assert not openssh.SERVER_DROP_IN.exists()
    assert "authorized_keys" not in certmesh("ssh", "disable", "--readmit-revoked").err


@pytest.mark.parametrize("options", [(), ("--yes",), ("--keep-revoked",)])
def test_revoked_keys_stay_refused_until_they_are_readmitted(certmesh, options):
    assert "keeps refusing" in certmesh("ssh", "disable", *options).err
    openssh.USER_KRL.unlink()
    assert not certmesh("ssh", "disable", *options, "--json").body["changed"]
    settings = [line for line in openssh.SERVER_DROP_IN.read_text().splitlines() if line[0] != "#"]
    assert settings == [f"RevokedKeys {openssh.KEPT_KRL}"]
    assert "authorized_keys" in certmesh("ssh", "disable", "--readmit-revoked").err
    assert not openssh.SERVER_DROP_IN.exists()
    assert openssh.KEPT_KRL.read_bytes() == encode_krl(REVOKED)  # sshd may not have reloaded


@pytest.mark.parametrize(
    ("krl", "is_damaged"),
    [(b"", True), (KRL[:-1], True), (encode_krl(SSHRevocations()), False)],
    ids=["blank", "truncated", "no keys"],
)
def test_empty_list_is_dropped_and_a_damaged_one_only_after_a_confirmation(
    certmesh, krl, is_damaged
):
    openssh.USER_KRL.write_bytes(krl)
    assert bool(certmesh("ssh", "disable").status) == openssh.SERVER_DROP_IN.exists() == is_damaged
    assert ("authorized_keys" in certmesh("ssh", "disable", "--yes").err) == is_damaged
    assert not openssh.SERVER_DROP_IN.exists()


@pytest.mark.parametrize("allow", [{}, {"root": ("admins",)}])
@pytest.mark.parametrize("users", [REVOKED, SSHRevocations()])
def test_enable_announces_that_it_readmits_kept_keys(allow, users):
    revoked_keys.keep(REVOKED.keys)
    texts = plan._iter_user_consequences(Mock(allow=allow), None, Mock(trust=SSHTrust(users=users)))
    assert any(revoked_keys.READMITTED in text for text in texts) != bool(allow and users.keys)
