"""SSH certificates with a real sshd and ssh on three hosts.

The tests share one mesh. The last ones remove hosts from it, so their order matters.
"""

import json
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator

import pytest

from broker.runtime import openssh
from broker.wire.failover import StandbyListView
from broker.wire.rollover import RolloverView
from tests.lab.host import ROOT
from tests.lab.mesh import READY_S
from tests.ssh.lab import ALLOW, NODE_UID, SUITES, SSHLab, make_node_user_home, open_ssh_lab
from tests.support import eventually

pytestmark = [pytest.mark.mesh, pytest.mark.timeout(400)]

WAIT_FOR_SSHD = (
    "for i in $(seq 100); do sleep 0.05; "
    "ssh-keyscan -t ecdsa 127.0.0.1 2>&1 | grep -q AAAA && break; done"
)
RELOAD = f"{WAIT_FOR_SSHD}; kill -HUP $(cat /run/sshd.pid)"


@pytest.fixture(scope="module", params=SUITES)
def net(request: pytest.FixtureRequest) -> Iterator[SSHLab]:
    with open_ssh_lab(request.param) as opened:
        yield opened


def get_known_hosts_option(net: SSHLab, host: str) -> str:
    """Return an ssh option for a client that remembers the host's plain keys."""
    keys = net.sh(host, "cat /etc/ssh/ssh_host_*_key.pub").splitlines()
    (file := net.keys / f"known-{host}").write_text("".join(f"{host} {key}\n" for key in keys))
    return f"-oUserKnownHostsFile={file}"


def test_ssh_verifies_hosts_by_every_name_and_address_even_after_host_key_replacement(
    net: SSHLab,
) -> None:
    targets = ("cedar", "cedar.lab.internal", net["cedar"].address)
    for target in targets:
        net.assert_login("atlas", target)
    net.sh("atlas", f"echo {net['cedar'].address} cedar.example.com 10.example.com >>/etc/hosts")
    for target in ("cedar.example.com", "10.example.com"):
        assert "certmesh" not in net.sh("atlas", f"ssh -G {target} | grep /etc/ssh")
        assert "No ED25519 host key is known" in net.ssh("atlas", target).stderr

    before = net.wait_until_served("cedar")
    net.replace_host_key("cedar")
    net.wait_until_served("cedar", replacing=before)
    for target in targets:
        net.assert_login("atlas", target)


def test_user_certificate_role_grants_login_with_a_tty_only_to_its_mapped_accounts(
    net: SSHLab,
) -> None:
    net.sign("robot", "ci")
    net.sign("root", "root")
    assert net.ssh("cedar", "deploy@birch", "robot", "-tt", command="tty").stdout.startswith(
        "/dev/pts/"
    )
    assert net.is_key_refused("cedar", "root@birch", "robot")
    assert net.is_key_refused("cedar", "root@birch", "root")  # a role is not an account name

    net.sign("robot", "admins")
    net.assert_login("cedar", "root@birch", "robot")
    shutil.copy(net.keys / "robot-cert.pub", net.keys / "saved")
    net.sign("robot", "ci")
    shutil.copy(net.keys / "saved", net.keys / "robot-cert.pub")
    eventually(lambda: net.is_key_refused("cedar", "root@birch", "robot"), within_s=READY_S)


def test_revoked_user_is_refused_everywhere_without_a_reload(net: SSHLab) -> None:
    net.sign("alice", "admins")
    net.sh("birch", f"cat {net.keys}/alice.pub >>/etc/ssh/authorized_keys")
    count_reloads = "grep -c SIGHUP /run/sshd.log"
    reloads = [net.sh(host, count_reloads) for host in ("birch", "cedar")]
    for host in ("birch", "cedar"):
        net.assert_login("atlas", host, "alice")

    answer = net["atlas"].certmesh("ssh", "revoke", "alice", "--yes", "--wait", "40s")
    assert (answer["enforced_by"], answer["lacking"], answer["away"]) == (3, [], [])
    for host in ("birch", "cedar"):
        assert net.is_key_refused("atlas", host, "alice")
        net.assert_login("atlas", host, "plain")
    assert [net.sh(host, count_reloads) for host in ("birch", "cedar")] == reloads


def test_node_user_cannot_write_any_file_that_grants_access(net: SSHLab) -> None:
    as_node = f"setpriv --reuid={NODE_UID} --regid={NODE_UID} --clear-groups"
    # An owner could make a file writable.
    found = net.sh("atlas", f"{as_node} find /etc/ssh '(' -writable -o -user {NODE_UID} ')'")
    live = (openssh.HOST_CERTIFICATE, openssh.HOST_KRL, openssh.USER_KRL, openssh.STATUS_FILE)
    assert str(openssh.LIVE_DIR) in found.split()
    assert set(found.split()) <= set(map(str, (openssh.LIVE_DIR, openssh.LOCK_FILE, *live)))


@pytest.mark.parametrize("damage", ["rm {0}", "truncate -s 30 {0}", "truncate -s 0 {0}"])
def test_damaged_krl_is_repaired(net: SSHLab, damage: str) -> None:
    for host in ("atlas", "cedar"):
        intact = net.read_krl(host)
        net.sh(host, damage.format(openssh.USER_KRL))
        eventually(lambda: net.read_krl(host) == intact, within_s=READY_S)  # noqa: B023 (called at once)
    net.assert_login("atlas", "cedar")


def test_full_disk_keeps_the_old_krl_and_is_reported(net: SSHLab) -> None:
    net.sign("dave", "admins")
    net.sh("cedar", "cat /dev/zero >/etc/ssh/filler || true")
    try:
        done = net["atlas"].run("ssh", "revoke", "dave", "--yes", "--wait", "0s")
        assert (done.returncode, "cedar" in json.loads(done.stdout)["lacking"]) == (8, True)
        eventually(lambda: "No space left" in str(net["atlas"].status()["warnings"]), READY_S)
        net.assert_login("atlas", "cedar")
    finally:
        net.sh("cedar", "rm /etc/ssh/filler")
    assert net["atlas"].certmesh("ssh", "revoke", "dave", "--wait", "40s")["already"]
    assert net.is_key_refused("atlas", "cedar", "dave")


def test_ssh_enable_rejects_conflicting_sshd_settings_and_rolls_back_on_failure(
    net: SSHLab,
) -> None:
    cedar, other = net["cedar"], "/etc/ssh/sshd_config.d/90-other.conf"
    snapshot = "cd /etc/ssh; cat */50-certmesh.conf certmesh/principals/* certmesh/setup.json"
    before = net.sh("cedar", snapshot)
    for text, code in (
        ("Match User deploy\nTrustedUserCAKeys /etc/ssh/other.pub", "already sets"),
        ("Nonsense yes", "Bad configuration option"),
        ("HostKeyAlgorithms ssh-ed25519", "does not serve"),
    ):
        net.sh("cedar", f"echo {shlex.quote(text)} >{other}")
        done = cedar.run("ssh", "enable", "--allow", "deploy=other")
        net.sh("cedar", f"rm {other}")
        assert (done.returncode, code in done.stdout + done.stderr) == (9, True), done
        assert net.sh("cedar", snapshot) == before
    cedar.certmesh("ssh", "enable")
    net.assert_login("atlas", "cedar")


def test_plain_ssh_keys_still_work_if_ssh_enable_or_disable_is_killed_at_any_step(
    net: SSHLab,
) -> None:
    cedar, known = net["cedar"], get_known_hosts_option(net, "cedar")
    login = shlex.join(net.build_ssh_command("cedar", "plain", known))
    check = f'{RELOAD}; {WAIT_FOR_SSHD}; {login} true </dev/null; echo "$1" >>/run/steps'

    def run(check: str, *arguments: str) -> int:
        program = ("env", "-C", str(ROOT), sys.executable, "-m", "tests.ssh.interrupted_enable")
        done = cedar.execute(*program, check, "--home", str(cedar.home), *arguments, timeout=200)
        assert done.returncode in {0, -signal.SIGKILL, 128 + signal.SIGKILL}, done.stderr
        return done.returncode

    assert run(check, "--yes", "ssh", "disable") == 0
    assert net.sh("cedar", "find /etc/ssh -type f -path '*certmesh*'") == f"{openssh.USER_KRL}\n"
    net.sh("cedar", f"{RELOAD}; {WAIT_FOR_SSHD}; rm -r {openssh.CERTMESH_DIR}")
    assert run(check, "ssh", "enable", *ALLOW) == 0
    assert net.sh("cedar", "cat /run/steps").split().count(str(openssh.SERVER_DROP_IN)) == 2

    # Running the command again completes what a real kill has interrupted.
    net.sh("cedar", f"rm {openssh.SERVER_DROP_IN}")
    assert run(f'test "$1" != {openssh.SERVER_DROP_IN}', "ssh", "enable") != 0
    cedar.certmesh("ssh", "enable")
    net.sign("erin", "admins")
    net.assert_login("atlas", "cedar", "erin")


def test_rollover_completes_without_a_failed_login(net: SSHLab) -> None:
    atlas, hosts = net["atlas"], ("atlas", "birch", "cedar")
    for user in atlas.certmesh("ssh", "list")["certificates"]:
        if (user["usage"], user["state"]) == ("user", "active"):
            atlas.run("ssh", "revoke", user["label"], "--yes", "--wait", "0s")
    net.sign("frank", "admins")

    def log_in_everywhere() -> None:
        for client, target in zip(hosts, (*hosts[1:], hosts[0]), strict=True):
            net.assert_login(client, target, "frank")

    def get_rollover() -> RolloverView:
        return atlas.ask("/v1/ca/rollover", RolloverView)

    def wait_until_all_are_outdated() -> None:
        for host in hosts:
            eventually(lambda: net.get_host_entry(host).report.outdated, READY_S)  # noqa: B023 (called at once)

    atlas.certmesh(
        "ca", "rollover", "start", "--passphrase-file", "-", "--yes", text=net.passphrase + "\n"
    )
    wait_until_all_are_outdated()
    refused = atlas.run("ca", "rollover", "finish", "--yes")
    assert refused.returncode == 9
    log_in_everywhere()
    net.enable_everywhere()
    serials = {host: net.wait_until_served(host) for host in hosts}
    eventually(lambda: atlas.run("ca", "rollover", "finish", "--yes").returncode == 0, 2 * READY_S)
    for host in ("birch", "cedar"):
        net.wait_until_served(host, replacing=serials[host])
    eventually(lambda: net.get_host_entry("atlas").serial != serials["atlas"], READY_S)
    atlas.certmesh("ssh", "enable")  # without systemd, only root can reload sshd
    log_in_everywhere()

    assert "frank" in get_rollover().detail
    for suffix in ("", "-cert.pub"):
        shutil.copy(net.keys / f"frank{suffix}", net.keys / f"old{suffix}")
    net.sign("frank", "admins")
    log_in_everywhere()
    eventually(lambda: get_rollover().phase == "none", 2 * READY_S)
    wait_until_all_are_outdated()
    net.enable_everywhere()
    log_in_everywhere()
    assert net.is_key_refused("atlas", "cedar", "old")


def test_renewal_and_revocation_survive_a_killed_primary_and_a_partition(net: SSHLab) -> None:
    atlas, birch = net["atlas"], net["birch"]
    for name in ("gina", "hank"):
        net.sign(name, "admins")
    before = net.wait_until_served("cedar")

    def is_replicated() -> bool:
        lines = atlas.ask("/v1/standbys", StandbyListView).lines
        return any((line.host, line.state, line.lag) == ("birch", "ready", 0) for line in lines)

    eventually(is_replicated, READY_S)
    net.lab.isolate_host("atlas")
    assert atlas.run("ssh", "revoke", "gina", "--yes", "--wait", "0s").returncode == 8
    net.sh("atlas", f"kill -KILL $(cat {atlas.home}/run/supervisord.pid)")
    eventually(lambda: birch.node().role == "primary", READY_S)
    net.replace_host_key("cedar")
    net.wait_until_served("cedar", on="birch", replacing=before)
    net.assert_login("birch", "cedar", "gina")
    birch.run("ssh", "revoke", "hank", "--yes", "--wait", "0s")

    net.lab.restore_all_links()
    atlas.start_node()
    for name in ("gina", "hank"):
        for host in ("atlas", "cedar"):
            eventually(lambda: net.is_key_refused("birch", host, name), READY_S)  # noqa: B023 (called at once)
    step_down = ("standby", "step-down", "--to", "atlas", "--yes")
    eventually(lambda: birch.run(*step_down).returncode == 0, READY_S)
    eventually(lambda: atlas.node().role == "primary", READY_S)


def test_revocation_survives_a_restore_from_an_older_backup(net: SSHLab) -> None:
    atlas, backup = net["atlas"], str(net.keys / "old.cmbackup")
    atlas.certmesh("standby", "remove", "birch", "--yes")
    net.sign("ivan", "admins")
    atlas.certmesh("backup", "create", "-o", backup)
    atlas.certmesh("ssh", "revoke", "ivan", "--yes", "--wait", "40s")
    atlas.stop_node()
    shutil.rmtree(atlas.home)
    make_node_user_home(atlas)

    atlas.certmesh("backup", "restore", backup, "--kit-file", str(net.keys / "kit.txt"), "--yes")
    atlas.start_node()

    def is_revoked_on_the_ca() -> bool:
        rows = json.loads(atlas.run("ssh", "list").stdout).get("certificates", ())
        return [row["state"] for row in rows if row["label"] == "ivan"] == ["revoked"]

    eventually(is_revoked_on_the_ca, READY_S)
    atlas.certmesh("ssh", "enable")
    net.sign("judy", "admins")
    for host in ("atlas", "cedar"):
        eventually(lambda: net.assert_login("birch", host, "judy"), READY_S)  # noqa: B023 (called at once)
        assert net.is_key_refused("birch", host, "ivan")


def test_one_timer_run_renews_the_certificate_and_installs_the_krl(net: SSHLab) -> None:
    atlas, cedar = net["atlas"], net["cedar"]
    cedar.stop_node()
    cedar.run("sync")
    cedar.certmesh("ssh", "disable", "--yes")
    enabled = cedar.run("ssh", "enable", *ALLOW, timeout=200)  # starts the node three times
    assert enabled.returncode == 0, enabled.stdout
    net.sign("kim", "admins")
    before = net.wait_until_served("cedar")
    atlas.run("ssh", "revoke", "kim", "--yes", "--wait", "0s")
    net.assert_login("atlas", "cedar", "kim")
    net.replace_host_key("cedar")

    cedar.run("sync")
    net.wait_until_served("cedar", replacing=before)
    assert net.is_key_refused("atlas", "cedar", "kim")


def test_purging_the_package_leaves_plain_keys_working(net: SSHLab) -> None:
    birch, known = net["birch"], get_known_hosts_option(net, "birch")
    assert birch.run("leave", "--yes").returncode == 9
    scripts = ROOT / "contrib/debian"
    net.sh("birch", f"ln -s {birch.home} /var/lib/certmesh; sh {scripts}/prerm remove")
    net.sh("birch", f"sh {scripts}/postrm purge; rm -r {birch.home}; {WAIT_FOR_SSHD}")
    assert net.sh("birch", "find /etc/ssh -name 50-certmesh.conf") == ""
    net.assert_login("atlas", "birch", "plain", known)
    net.assert_login("birch", "atlas", "plain", get_known_hosts_option(net, "atlas"))


def test_ssh_rejects_a_revoked_host_even_if_its_plain_key_is_in_known_hosts(net: SSHLab) -> None:
    known = get_known_hosts_option(net, "cedar")
    plain = (known, "-oHostKeyAlgorithms=ssh-ed25519")
    net.assert_login("atlas", "cedar", "plain", *plain)
    net["atlas"].certmesh("member", "revoke", "cedar", "--yes")
    eventually(lambda: "revoked" in net.ssh("atlas", "cedar").stderr, READY_S)
    for options in (plain, (known,)):
        done = net.ssh("atlas", "cedar", "plain", *options)
        assert (done.returncode, "revoked" in done.stderr) == (255, True)
