"""Reading sshd's command line and configuration, and deciding whether it enforces revocations."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.host import openssh, openssh_config, sshd, sshd_usage
from broker.common.host.openssh import SSHServer, SSHSetup
from broker.wire.people.ssh_trust import SSHAnchors, SSHAuthority

OURS = "".join(f"{name} {value}\n" for name, value in openssh.USER_DIRECTIVES.items())


class FakeSSHD:
    """A configuration with our drop-in, and the PID file of a process that has loaded it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "conf.d").mkdir()
        self.daemon = sshd.Daemon(1, arguments=(f"-f{directory}/main",))
        self.server = SSHServer("", "127.0.0.1", 22, "", str(directory / "pid"))
        self.write("main", f"Include {directory}/conf.d/*.conf\n")
        self.write("conf.d/50-certmesh.conf", OURS)
        self.load()

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def load(self, *, clock_offset_ns: int = 0) -> int:
        self.write("pid", "1")
        loaded_ns = sshd.get_load_time_ns(self.server.pid_file) + clock_offset_ns
        os.utime(self.server.pid_file, ns=(loaded_ns, loaded_ns))
        return loaded_ns

    def record_as_root(self) -> None:
        paths = sshd_usage.read_config(self.daemon).paths
        times = {str(path): path.stat().st_ctime_ns for path in paths}
        self.server = replace(self.server, arguments=self.daemon.arguments, change_times_ns=times)

    def check(self, confirmed_load_ns: int = 0) -> tuple[str, str]:
        usage = sshd_usage.check(self.server, self.daemon, confirmed_load_ns)
        return usage.user_ca, usage.user_krl


@pytest.fixture
def host(tmp_path: Path) -> FakeSSHD:
    return FakeSSHD(tmp_path)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("conf.d/00.conf", "# RevokedKeys /x\nPort 22", ("yes", "yes")),
        ("conf.d/00.conf", "RevokedKeys /x", ("yes", "no")),
        ("conf.d/00.conf", '\t"revokedKEYS" = "/x" # why\r\n', ("yes", "no")),
        ("conf.d/00.conf", "RevokedKeys none", ("yes", "no")),
        ("conf.d/00.conf", "TrustedUserCAKeys /x", ("no", "yes")),
        ("conf.d/00.conf", "Match User git\nX11Forwarding no", ("yes", "yes")),
        ("conf.d/00.conf.bak", "RevokedKeys /x", ("yes", "yes")),
        ("conf.d/.00.conf", "RevokedKeys /x", ("yes", "yes")),
        ("conf.d/90.conf", "RevokedKeys /x", ("yes", "yes")),
        ("conf.d/90.conf", "Match Address 10.0.0.0/8\nRevokedKeys /x", ("yes", "no")),
        ("conf.d/90.conf", "Match all\nRevokedKeys /x", ("yes", "no")),
        ("main", "Match User git\nInclude {}/conf.d/*.conf", ("yes", "no")),
        ("main", "Include {}/*/50-certmesh.conf", ("yes", "yes")),
        ("main", "Include {0}/main {0}/main", ("unknown", "unknown")),
        ("main", "", ("no", "no")),
    ],
)
def test_revocation_list_counts_only_if_it_applies_to_every_connection(
    host: FakeSSHD, name: str, text: str, expected: tuple[str, str]
) -> None:
    host.write(name, text.format(host.directory))
    host.load()
    assert host.check() == expected


@pytest.mark.parametrize("emptied", ["main", "conf.d/50-certmesh.conf"])
def test_remedy_adds_the_include_line_only_if_it_is_missing(host, monkeypatch, emptied):
    monkeypatch.setattr(openssh, "SERVER_DROP_IN", host.directory / "conf.d/50-certmesh.conf")
    host.write(emptied, "")
    host.load()
    assert ("Include" in str(sshd_usage.check(host.server, host.daemon).hint)) == (
        emptied == "main"
    )


def test_files_that_sshd_has_not_loaded_prove_nothing(host: FakeSSHD) -> None:
    loaded_ns = host.load(clock_offset_ns=-(10**9))
    assert host.check() == ("unknown", "unknown")
    assert host.check(confirmed_load_ns=loaded_ns) == ("yes", "yes")
    host.record_as_root()  # only the clock was behind
    assert host.check() == ("yes", "yes")
    host.daemon = replace(host.daemon, arguments=(*host.daemon.arguments, "-oRevokedKeys=/x"))
    host.load()
    assert host.check() == ("yes", "no")


def test_unreadable_file_counts_only_while_it_is_as_root_checked_it(
    host: FakeSSHD, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_file, private = openssh.read_file, host.directory / "conf.d/10.conf"
    monkeypatch.setattr(openssh, "read_file", lambda p: b"" if p == private else read_file(p))
    private.write_text("PasswordAuthentication no")
    host.load()
    assert host.check() == ("unknown", "unknown")
    host.record_as_root()
    assert host.check() == ("yes", "yes")
    monkeypatch.setattr(openssh_config, "get_change_time_ns", lambda _: None)
    assert host.check() == ("unknown", "unknown")


@pytest.mark.parametrize(
    ("title", "expected"),
    [
        ("sshd: /usr/sbin/sshd -D [listener] 0 of 10-100 startups", ("/usr/sbin/sshd",)),
        ("sshd: /usr/sbin/sshd.pam [listener] 0 of 10-100 startups", ("/usr/sbin/sshd.pam",)),
        ("sshd.pam: /usr/sbin/sshd.pam [listener] 0 of 10 startups", ("/usr/sbin/sshd.pam",)),
        ("/sbin/sshd -De -E /log -p2222 -Df /a b ", ("/sbin/sshd", "-p2222", "-f/a b")),
        (
            "sshd: /sbin/sshd -o AllowUsers a b -4 [listener]",
            ("/sbin/sshd", "-oAllowUsers a b", "-4"),
        ),
        ("/usr/sbin/sshd -D -R", None),
        ("sshd: ann [priv]", None),
        ("sshd-session: ann@pts/0", None),
        ("less /usr/sbin/sshd", None),
    ],
)
def test_listener_is_recognized_by_its_title(title: str, expected: tuple[str, ...] | None) -> None:
    daemon = sshd.parse_title(1, title)
    assert (daemon and (daemon.program, *daemon.arguments)) == expected


def test_setup_of_an_older_release_is_matched_to_its_mesh_by_a_ca() -> None:
    old = SSHSetup("/", "", None, {}, SSHAnchors((SSHAuthority("aa", "0" * 64, "1" * 64),)))
    assert (old.belongs_to("01", ["bb", "aa"]), old.belongs_to("01", ["bb"])) == (True, False)
    new = replace(old, mesh_id="01")
    assert (new.belongs_to("01", ["bb"]), new.belongs_to("02", ["aa"])) == (True, False)
