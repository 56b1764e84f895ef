"""Tests for hook selection by event, the user that hooks run as, and certbot compatibility."""

import json
import os
import pwd
import subprocess
from pathlib import Path

import msgspec
import pytest

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import HookSettings, NodeSettings, Settings
from broker.wire.console_api import HookTestResult
from tests.support.workers.hook_helpers import (
    append_hooks_to_settings_file,
    make_hook_env_without_certificate,
    run_hook_test_command,
    write_executable_shell_script,
)
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.hookset import HookSet, build_hook_command, build_hook_environment
from workers.shared.certificates.store import CertificateStore

AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
CERTBOT_SCRIPT = """\
set -e

for domain in $RENEWED_DOMAINS; do
        case $domain in
        nas.test.internal)
                daemon_cert_root=@ROOT@

                # Make sure the certificate and private key files are
                # never world readable, even just for an instant while
                # we're copying them into daemon_cert_root.
                umask 077

                cp "$RENEWED_LINEAGE/fullchain.pem" "$daemon_cert_root/$domain.cert"
                cp "$RENEWED_LINEAGE/privkey.pem" "$daemon_cert_root/$domain.key"

                # Apply the proper file ownership and permissions for
                # the daemon to read its certificate and key.
                chmod 400 "$daemon_cert_root/$domain.cert" \\
                        "$daemon_cert_root/$domain.key"
                ;;
        esac
done
"""
"""The example deploy hook from certbot's manual, without the daemon restart."""


@pytest.fixture
def hook_set(paths: Paths, settings: Settings) -> HookSet:
    """A `HookSet` for a node that has no hooks configured yet."""
    return HookSet(paths, settings, BlockingHookWaiter())


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"#!/bin/sh\r\ntrue\r\n", "Windows line endings"),
        (b"\xef\xbb\xbf#!/bin/sh\ntrue\n", "byte-order mark"),
    ],
)
def test_script_with_crlf_or_bom_reports_a_sed_command_that_fixes_it(
    hook_set: HookSet, paths: Paths, content: bytes, why: str
) -> None:
    file = Path(write_executable_shell_script(paths.home / "hooks.d" / "deploy", "", "reload"))
    file.write_bytes(content)
    (run,) = hook_set.run("deploy", "renewed", {"CERTMESH_SERIAL": ""})
    assert why in run.output
    advice = run.output[run.output.index("sed") :]
    subprocess.run(["/bin/sh", "-c", advice], check=True)
    (run,) = hook_set.run("deploy", "renewed", {"CERTMESH_SERIAL": "other"})
    assert run.exit == 0, run.output


def test_hook_deleted_during_a_run_fails_and_later_hooks_still_run(
    hook_set: HookSet, paths: Paths
) -> None:
    directory = paths.home / "hooks.d" / "deploy"
    write_executable_shell_script(directory, f"rm {directory}/2-gone", "1-first")
    write_executable_shell_script(directory, "exit 0", "2-gone")
    write_executable_shell_script(directory, f"mkdir {paths.home}/ran", "3-last")
    runs = hook_set.run("deploy", "renewed", {"CERTMESH_SERIAL": ""})
    assert [(run.hook, run.failed) for run in runs] == [
        ("deploy/1-first", False),
        ("deploy/2-gone", True),
        ("deploy/3-last", False),
    ]
    assert "cannot stat" in runs[1].output


@pytest.mark.parametrize("event", ["revoked", "ca_changed", "crl_changed"])
def test_node_events_run_only_hooks_that_subscribe_to_them(
    hook_set: HookSet, paths: Paths, event: str
) -> None:
    """Certbot scripts expect only renewals and would restart services needlessly."""
    for stage in ("pre", "deploy", "post"):
        write_executable_shell_script(paths.home / "hooks.d" / stage, "exit 9", "script")
    command = ["/bin/sh", "-c", "echo $CERTMESH_EVENT"]
    append_hooks_to_settings_file(
        paths,
        {"name": "usual", "command": ["/bin/true"]},
        {"name": "asked", "command": command, "event": [event, "renewed"]},
    )
    variables = make_hook_env_without_certificate(paths)
    runs = [
        run for stage in ("pre", "deploy", "post") for run in hook_set.run(stage, event, variables)
    ]
    assert [(run.hook, run.event, run.output) for run in runs] == [("asked", event, f"{event}\n")]


@AS_ROOT
def test_hook_of_a_node_running_as_root_runs_as_nobody_unless_a_user_is_configured(
    paths: Paths, settings: Settings
) -> None:
    plain = HookSettings(name="a", command=("x",))
    named = HookSettings(name="b", command=("x",), user="root")
    assert build_hook_command(plain, NodeSettings()).user == "nobody"
    assert build_hook_command(plain, NodeSettings(hook_user="daemon")).user == "daemon"
    assert build_hook_command(plain, NodeSettings(hook_user="")).user == "nobody"
    assert build_hook_command(named, NodeSettings()).user == "root"
    text = paths.settings.read_text().replace('hook_user = "root"', "")
    paths.settings.write_text(text)
    append_hooks_to_settings_file(
        paths,
        {"name": "plain", "command": ["/usr/bin/id", "-un"]},
        {"name": "named", "command": ["/usr/bin/id", "-un"], "user": "root"},
    )
    hooks = HookSet(paths, settings, BlockingHookWaiter())
    runs = hooks.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert [run.output for run in runs] == ["nobody\n", "root\n"]


@AS_ROOT
def test_hook_is_barred_from_gaining_privileges_only_if_no_user_is_configured() -> None:
    """A configured user may have been given sudo privileges on purpose."""
    plain = HookSettings(name="a", command=("x",))
    assert build_hook_command(plain, NodeSettings()).confined
    assert not build_hook_command(plain, NodeSettings(hook_user="root")).confined
    assert not build_hook_command(
        HookSettings(name="a", command=("x",), user="daemon"), NodeSettings()
    ).confined


@AS_ROOT
def test_unknown_hook_user_setting_fails_the_hook_with_a_readable_error(
    paths: Paths, settings: Settings
) -> None:
    paths.settings.write_text('[node]\nhook_user = "no-such-user-here"\n')
    append_hooks_to_settings_file(paths, {"name": "web", "command": ["/bin/true"]})
    hooks = HookSet(paths, settings, BlockingHookWaiter())
    (run,) = hooks.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert run.failed
    assert "user 'no-such-user-here' does not exist" in run.output


@AS_ROOT
def test_hooks_d_script_runs_as_root_only_if_root_owns_it(paths: Paths, settings: Settings) -> None:
    paths.settings.write_text("")
    file = Path(write_executable_shell_script(paths.home / "hooks.d" / "deploy", "id -un", "who"))
    hooks = HookSet(paths, settings, BlockingHookWaiter())
    (run,) = hooks.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert run.output == "root\n"
    os.chown(file, pwd.getpwnam("nobody").pw_uid, -1)
    hooks.clear_finished_hook_attempts()
    (run,) = hooks.run("deploy", "renewed", make_hook_env_without_certificate(paths))
    assert run.failed
    assert "chmod go-w" in run.output


def test_hook_on_a_non_root_node_runs_as_the_node_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    command = build_hook_command(HookSettings(name="a", command=("x",)), NodeSettings())
    assert (command.user, command.confined) == ("", False)


def test_certbot_deploy_hook_runs_unmodified(
    paths: Paths, settings: Settings, tmp_path: Path
) -> None:
    ca, store = SmallCA(), CertificateStore(paths.certificates, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    script = CERTBOT_SCRIPT.replace("@ROOT@", str(tmp_path))
    write_executable_shell_script(paths.home / "hooks.d" / "deploy", script, "daemon.sh")
    hooks = HookSet(paths, settings, BlockingHookWaiter())
    (run,) = hooks.run(
        "deploy", "renewed", build_hook_environment(store, store.load_live_certificate())
    )
    assert (run.exit, run.output) == (0, "")
    for suffix, file in (("cert", "fullchain.pem"), ("key", "key.pem")):
        copied = tmp_path / f"nas.{DOMAIN}.{suffix}"
        assert copied.read_bytes() == (store.live_symlink_path / file).read_bytes()


@pytest.mark.long
def test_hook_dry_run_reports_the_environment_that_the_hook_received(paths: Paths) -> None:
    command = ["/bin/sh", "-c", "env | sort"]
    append_hooks_to_settings_file(
        paths, {"name": "web", "command": command, "event": ["ca_changed"]}
    )
    result = msgspec.json.decode(run_hook_test_command(paths, "web").stdout, type=HookTestResult)
    seen = dict(line.split("=", 1) for line in result.output.splitlines())
    for made_by_the_shell in ("PWD", "OLDPWD", "SHLVL", "_"):
        seen.pop(made_by_the_shell, None)
    assert seen == {name: text for name, text in result.environment.items() if name != "_"}
    assert result.environment["CERTMESH_EVENT"] == result.event == "ca_changed"
    assert result.environment["CERTMESH_DRY_RUN"] == "1"
    assert json.dumps(result.environment)
