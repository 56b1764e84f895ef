"""Run every command that handles a secret on two nodes, then search for leaks.

The search covers all files in both homes except those meant to hold a secret, debug logs, the
command lines and environments of all processes, and the plaintext of all TLS and ZeroMQ traffic.
"""

import base64
import contextlib
import json
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_pem_private_key
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.zmq_curve_keys import get_curve_key_directory, read_key_pair
from broker.common.settings.loading import load_settings
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.server.rules.pki.seal import decrypt_root_key, unlock_ca_keys_with_passphrase
from broker.server.rules.pki.totp import DIGITS, STEP_S
from broker.wire.hosts.invite import decode_invite
from tests.models.fuzz.leak_scanner import (
    ProcessLeakMonitor,
    TrackedSecret,
    find_leaks_in_bytes,
    find_leaks_in_files,
    find_leaks_in_recordings,
)
from tests.support.faults.real_node import SETTINGS, RealNode
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
PASSPHRASE = "thickness islamic barman banknote hatchling"
WRONG_PASSPHRASE = "another phrase of words that nobody says"
RECORDER = Path(__file__).parent / "recorder"
ALL_CHANNELS = ("tls", "zmq")
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@dataclass
class LeakScenario:
    """The nodes, the secrets they have handled, and the recordings made meanwhile."""

    atlas: RealNode
    birch: RealNode
    recordings: Path
    watch: ProcessLeakMonitor
    secrets: list[TrackedSecret] = field(default_factory=list)


def _load_node_paths(node: RealNode) -> Paths:
    file = node.home / "certmesh.toml"
    return resolve_node_paths(file, load_settings(file))


def run_cli_json(node: RealNode, *arguments: str, text: str = "") -> dict[str, Any]:
    """Run a command that must succeed, with `text` on stdin, and return its JSON output."""
    done = node.run(*arguments, text=text)
    details = (arguments, done.stdout, done.stderr, node.log("enroll-by-hand")[-2000:])
    assert done.returncode in (Exit.OK, Exit.ATTENTION), details
    answer: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return answer


def generate_totp_code(key: str) -> str:
    """Return the current TOTP code for a base32 key (RFC 6238)."""
    totp = TOTP(decode_totp_key(key), DIGITS, SHA1(), STEP_S)
    return totp.generate(wall_clock_s()).decode()


def decode_totp_key(key: str) -> bytes:
    """Decode a base32 TOTP key as displayed to the user."""
    plain = key.replace(" ", "")
    return base64.b32decode(plain + "=" * (-len(plain) % 8))


def get_ec_private_scalar(key: object) -> bytes:
    """Return the private scalar of an EC key."""
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key.private_numbers().private_value.to_bytes(32)


def build_node_cli_options(name: str, address: str) -> list[str]:
    """Return the `init` and `join` options for a node's name, address and settings."""
    arguments = ["--node-name", name, "--listen", address]
    arguments += ["--enroll-port", str(PORT), "--mesh-port", str(PORT + 1)]
    for setting in (*SETTINGS, 'log.level="debug"', "pool.remote_renewal=1"):
        arguments += ["--setting", setting]
    return arguments


@pytest.fixture(scope="module")
def completed_leak_scenario() -> Iterator[LeakScenario]:
    """Run every operation that handles a secret, once for the whole module."""
    with contextlib.ExitStack() as stack:
        recordings = Path(tempfile.mkdtemp(prefix="cmr-", dir="/tmp"))
        stack.callback(shutil.rmtree, recordings, ignore_errors=True)
        environment = {"PYTHONPATH": str(RECORDER), "CERTMESH_TEST_RECORD": str(recordings)}
        nodes = []
        for name in ("atlas", "birch", "cedar"):
            home = Path(tempfile.mkdtemp(prefix="cms-", dir="/tmp"))
            nodes.append(RealNode(home, PASSPHRASE, name, environment=environment))
            stack.callback(nodes[-1].stop_and_delete)
            shutil.rmtree(home)
        watch = stack.enter_context(ProcessLeakMonitor(str(recordings)))
        found = LeakScenario(nodes[0], nodes[1], recordings, watch)
        _run_commands_that_handle_secrets(found, nodes[2])
        yield found


def _run_commands_that_handle_secrets(scenario: LeakScenario, cedar: RealNode) -> None:
    created = _create_mesh(scenario)
    _join_with_invite_and_totp(scenario, cedar, created)
    _use_tokens_and_backups(scenario, created)
    _unlock_with_passphrase_and_code(scenario)
    _add_standby_and_remote_worker(scenario)
    _collect_secrets(scenario)


def _create_mesh(scenario: LeakScenario) -> dict[str, Any]:
    settings = ["--setting", f'listen.workers="127.0.0.1:{PORT + 2}"', "--profile", "just-me"]
    arguments = [
        "init",
        "home",
        "--open-enrollment",
        *build_node_cli_options("atlas", "127.0.0.1"),
        *settings,
        "--passphrase-file",
        "-",
    ]
    created = run_cli_json(scenario.atlas, *arguments, text=PASSPHRASE)
    run_cli_json(scenario.atlas, "up")
    eventually(lambda: _is_node_running(scenario.atlas), within_s=60)
    return created


def _is_node_running(node: RealNode) -> bool:
    return node.run("status").returncode in (Exit.OK, Exit.ATTENTION)


def _join_with_invite_and_totp(
    scenario: LeakScenario, cedar: RealNode, created: dict[str, Any]
) -> None:
    invite = str(run_cli_json(scenario.atlas, "invite", "create", "birch")["invite"])
    scenario.secrets.append(
        _make_tracked_secret_from_text("invite", decode_invite(invite).secret, *ALL_CHANNELS)
    )
    run_cli_json(
        scenario.birch,
        "join",
        "-",
        "--yes",
        *build_node_cli_options("birch", "127.0.0.2"),
        text=invite,
    )
    run_cli_json(scenario.birch, "up")
    eventually(lambda: _is_node_running(scenario.birch), within_s=60)
    url, pin = f"https://127.0.0.1:{PORT}", created["pin"]
    arguments = [
        "join",
        "--url",
        url,
        "--pin",
        pin,
        "--totp",
        "-",
        *build_node_cli_options("cedar", "127.0.0.3"),
    ]
    run_cli_json(cedar, *arguments, text=generate_totp_code(created["totp_key"]))


def _make_tracked_secret_from_text(name: str, text: str, *channels: str) -> TrackedSecret:
    return TrackedSecret(name, text.encode(), channels=channels)


def _use_tokens_and_backups(scenario: LeakScenario, created: dict[str, Any]) -> None:
    token = str(
        run_cli_json(scenario.atlas, "token", "create", "prometheus", "--scope", "read")["token"]
    )
    scenario.secrets.append(_make_tracked_secret_from_text("token", token))
    run_cli_json(scenario.atlas, "backup", "create")
    newest = next((scenario.atlas.home / "backup").iterdir())
    run_cli_json(
        scenario.atlas, "backup", "verify", str(newest), "--kit-file", "-", text=created["recovery"]
    )
    scenario.secrets.append(TrackedSecret("recovery", parse_recovery_secret(created["recovery"])))
    scenario.secrets.append(_make_tracked_secret_from_text("recovery text", created["recovery"]))


def _unlock_with_passphrase_and_code(scenario: LeakScenario) -> None:
    atlas = scenario.atlas
    run_cli_json(atlas, "ca", "lock")
    assert (
        atlas.run("ca", "unlock", "--passphrase-file", "-", text=WRONG_PASSPHRASE).returncode == 7
    )
    run_cli_json(atlas, "ca", "unlock", "--passphrase-file", "-", text=PASSPHRASE)
    slot = run_cli_json(
        atlas, "ca", "slot", "add", "totp", "--passphrase-file", "-", text=PASSPHRASE
    )
    # This key is part of the reply, so it passes once from the broker to the console.
    scenario.secrets.append(
        TrackedSecret("unlock code", decode_totp_key(slot["totp_key"]), channels=("zmq",))
    )
    run_cli_json(atlas, "ca", "lock")
    run_cli_json(
        atlas, "ca", "unlock", "--code-file", "-", text=generate_totp_code(slot["totp_key"])
    )


def _add_standby_and_remote_worker(scenario: LeakScenario) -> None:
    run_cli_json(scenario.atlas, "worker", "enroll", "birch", "--yes")
    run_cli_json(scenario.atlas, "standby", "nominate", "birch")
    keys = scenario.birch.home / "ca" / "keys.sealed"
    eventually(lambda: keys.exists() or _has_ca_keys(scenario.birch), within_s=60)
    for node in (scenario.atlas, scenario.birch):
        node.run("cert", "renew")  # may be rejected by the rate limit


def _has_ca_keys(node: RealNode) -> bool:
    return load_ca_key_directory(_load_node_paths(node).authority) is not None


def _collect_secrets(scenario: LeakScenario) -> None:
    atlas, birch = _load_node_paths(scenario.atlas), _load_node_paths(scenario.birch)
    vault = load_ca_key_directory(atlas.authority)
    assert vault is not None
    opened = unlock_ca_keys_with_passphrase(vault.sealed, PASSPHRASE.encode())
    root_key = decrypt_root_key(vault.sealed, PASSPHRASE.encode())
    for name, der in (("issuing key", opened.issuing_key), ("root key", root_key)):
        scenario.secrets += [
            TrackedSecret(f"{name}, DER", der),
            TrackedSecret(name, get_ec_private_scalar(load_der_private_key(der, None))),
        ]
    scenario.secrets += [
        TrackedSecret("wrapping key", opened.wrapping_key),
        TrackedSecret("enrollment secret", opened.totp_secret),
        _make_tracked_secret_from_text("passphrase", PASSPHRASE, "zmq"),
        _make_tracked_secret_from_text("second passphrase", WRONG_PASSPHRASE, "zmq"),
    ]
    for paths in (atlas, birch):
        scenario.secrets += _collect_node_secrets(paths)


def _collect_node_secrets(paths: Paths) -> Iterator[TrackedSecret]:
    """Yield a node's own secrets, each with the one directory that may contain it."""
    host = paths.home.name
    for number, pem in enumerate(sorted(paths.certificates.rglob("key.pem"))):
        if not pem.is_symlink():
            key = load_pem_private_key(pem.read_bytes(), None)
            yield TrackedSecret(
                f"leaf key {number} of {host}", get_ec_private_scalar(key), (f"{host}:certs",)
            )
    for file in sorted(paths.ca_unlock_secret_file.parent.iterdir()):
        # Every key holder has the same key for the shared settings.
        place = f"*:credentials/{file.name}" if file.name == "shared-settings" else ""
        allowed = (place or f"{host}:credentials",)
        yield TrackedSecret(f"{file.name} of {host}", file.read_bytes(), allowed)
    for file in sorted(get_curve_key_directory(paths).glob("*.key")):
        inner = str(get_curve_key_directory(paths).relative_to(paths.home))
        yield TrackedSecret(
            f"{file.name} of {host}", read_key_pair(file).secret, (f"{host}:{inner}",)
        )


def _limit_allowed_files_to_home(secret: TrackedSecret, home: Path) -> TrackedSecret:
    """Return a copy of `secret` that lists only its allowed files within `home`."""
    own = tuple(f.partition(":")[2] for f in secret.files if f.startswith((f"{home.name}:", "*:")))
    return TrackedSecret(secret.name, secret.data, own, secret.channels)


@pytest.mark.long
def test_leak_scanner_finds_secrets_in_their_allowed_locations(
    completed_leak_scenario: LeakScenario,
) -> None:
    """Positive control: the leak scanner does find each secret where it is meant to be."""
    kinds = {path.name.partition("-")[0] for path in completed_leak_scenario.recordings.iterdir()}
    assert kinds == {"tls", "zmq"}
    recorded = {
        kind: b"".join(
            path.read_bytes() for path in completed_leak_scenario.recordings.glob(f"{kind}-*")
        )
        for kind in kinds
    }
    assert "passphrase" in find_leaks_in_bytes(recorded["zmq"], completed_leak_scenario.secrets)
    assert "invite" in find_leaks_in_bytes(recorded["tls"], completed_leak_scenario.secrets)
    assert b"/v1/join" in recorded["tls"]
    assert b"key-package" in recorded["zmq"]
    names = {secret.name for secret in completed_leak_scenario.secrets}
    assert len(names) == len(completed_leak_scenario.secrets) >= 14, names
    leaves = [
        secret for secret in completed_leak_scenario.secrets if secret.name.startswith("leaf key")
    ]
    for node in (completed_leak_scenario.atlas, completed_leak_scenario.birch):
        assert find_leaks_in_files(node.home, [TrackedSecret(s.name, s.data) for s in leaves]), (
            node.name
        )
    assert any("environment" in process for process in completed_leak_scenario.watch.seen.values())


def test_no_secret_leaks_into_files(completed_leak_scenario: LeakScenario) -> None:
    """No secret leaks into ledgers, debug logs, deployment records, backups or encrypted keys."""
    for node in (completed_leak_scenario.atlas, completed_leak_scenario.birch):
        wanted = [
            _limit_allowed_files_to_home(secret, node.home)
            for secret in completed_leak_scenario.secrets
        ]
        assert find_leaks_in_files(node.home, wanted) == set(), node.name


def test_no_secret_leaks_into_command_lines_or_environments(
    completed_leak_scenario: LeakScenario,
) -> None:
    """Any user can read a command line, and child processes inherit the environment."""
    assert len(completed_leak_scenario.watch.seen) > 20
    assert completed_leak_scenario.watch.find_leaks(completed_leak_scenario.secrets) == set()


def test_no_secret_leaks_into_network_traffic(completed_leak_scenario: LeakScenario) -> None:
    """Secrets must not leak even inside TLS, because the peer must not learn them."""
    assert (
        find_leaks_in_recordings(
            completed_leak_scenario.recordings, completed_leak_scenario.secrets
        )
        == set()
    )


def test_aborted_broker_leaves_no_core_dump(completed_leak_scenario: LeakScenario) -> None:
    """A core dump would contain the CA key."""
    pid = completed_leak_scenario.atlas.get_program_pids()["broker"]
    where = Path(f"/proc/{pid}/cwd").readlink()
    os.kill(pid, signal.SIGABRT)
    eventually(
        lambda: completed_leak_scenario.atlas.get_program_pids().get("broker", pid) != pid,
        within_s=60,
    )
    for directory in {where, completed_leak_scenario.atlas.home}:
        cores = [path for path in directory.rglob("*core*") if path.is_file()]
        assert not [path for path in cores if path.read_bytes()[:4] == b"\x7fELF"], cores
