"""Steps 1 and 2: start three nodes and check the CA that `certmesh init` created."""

import hashlib
import stat
import sys
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from broker.cli.demo.checks import StepError, fail_step_unless, poll_until
from broker.cli.demo.context import DemoContext
from broker.cli.demo.node import MESH, DemoNode, find_json_value, run_program
from broker.cli.demo.workdir import build_setting_arguments, create_node_home
from broker.common import path_checks
from broker.common.clock import boottime_ms
from broker.common.display.formatting import group_digits
from broker.common.display.wordlist import generate_passphrase

READY_TIMEOUT_S = 30.0
PRIVATE_MODE = 0o600


def start_nodes(ctx: DemoContext) -> str:
    """Create the mesh on node-a, start all three nodes and wait until their processes run."""
    ctx.passphrase = generate_passphrase()
    started_ms = boottime_ms()
    passphrase_file = ctx.home / "passphrase"
    passphrase_file.touch(mode=PRIVATE_MODE)
    passphrase_file.write_text(ctx.passphrase + "\n")
    ctx.init_result = ctx.node_a.run_cli_checked(
        "init",
        MESH,
        *("--profile", "team", "--passphrase-file", str(passphrase_file)),
        *build_setting_arguments(ctx.node_a),
    )
    for node in (ctx.node_b, ctx.node_c):
        create_node_home(node)
    for node in ctx.nodes:
        node.run_cli_checked("up", "--no-wait")
    for node in ctx.nodes:
        node.run_cli_checked("up")
    programs = sum(_wait_until_running(node) for node in ctx.nodes)
    if find_json_value(ctx.node_a.run_cli_checked("ca", "show"), "state") == "locked":
        ctx.node_a.run_cli_checked("ca", "unlock", "--passphrase-file", str(passphrase_file))
    passphrase_file.unlink()
    took = (boottime_ms() - started_ms) / 1000
    return f"3 supervisords, {programs} processes RUNNING in {took:.1f} s"


def _wait_until_running(node: DemoNode) -> int:
    """Wait until supervisord reports every program as RUNNING, and return their number."""
    config_file = str(node.home / "supervisord.conf")

    def count_programs_if_all_running() -> int | None:
        process = run_program(
            (sys.executable, "-P", "-m", "supervisor.supervisorctl", "-c", config_file, "status")
        )
        rows = [line.split() for line in process.stdout.splitlines()]
        running = [parts for parts in rows if parts[1:2] == ["RUNNING"]]
        return len(running) if running and len(running) == len(rows) else None

    return poll_until(
        f"all programs on {node.name} to be RUNNING",
        count_programs_if_all_running,
        READY_TIMEOUT_S,
        log=node.get_log_path("supervisord"),
    )


def check_new_ca_constraints_and_keys(ctx: DemoContext) -> str:
    """Check the new CA's constraints, fingerprint, key encryption and file modes."""
    ca_info = ctx.node_a.run_cli_checked("ca", "show")
    root = x509.load_pem_x509_certificate(str(find_json_value(ca_info, "root_pem")).encode())
    issuing = x509.load_pem_x509_certificate(str(find_json_value(ca_info, "issuing_pem")).encode())
    der = root.public_bytes(serialization.Encoding.DER)
    fail_step_unless(
        hashlib.sha256(der).hexdigest() == ctx.pin,
        "the pin is not the SHA-256 hash of the root certificate",
    )
    _check_ca_constraints(root, issuing)
    _check_keys_encrypted(ctx.node_a.home / "ca")
    ctx.root_certificate_path.write_bytes(root.public_bytes(serialization.Encoding.PEM))
    key = str(ctx.init_result.get("totp_key", "")).replace(" ", "")
    ctx.display.print_details(
        f"passphrase: {ctx.passphrase}   (shown only because this is a throwaway mesh)",
        f"TOTP key for new hosts: {group_digits(key)}",
    )
    uri = str(ctx.init_result.get("totp_uri", ""))
    if uri:
        ctx.display.print_qr_code(uri)
    return f'"{MESH}"  CA sha256:{group_digits(ctx.pin[:16])}, constrained, keys encrypted'


def _check_ca_constraints(root: x509.Certificate, issuing: x509.Certificate) -> None:
    """Check the path lengths (RFC 5280 4.2.1.9) and name constraints (4.2.1.10)."""
    issuing.verify_directly_issued_by(root)
    lengths = [
        certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length
        for certificate in (root, issuing)
    ]
    fail_step_unless(lengths == [2, 0], f"path lengths are {lengths}, not 2 and 0")
    constraints = issuing.extensions.get_extension_for_class(x509.NameConstraints)
    permitted = [str(part.value) for part in constraints.value.permitted_subtrees or ()]
    fail_step_unless(
        any(f"{MESH}.internal".endswith(name.lstrip(".")) for name in permitted),
        f"the mesh's domain is not among the permitted names {permitted}",
    )


def _check_keys_encrypted(directory: Path) -> None:
    """Check that no CA key is stored unencrypted and that all but certificates have mode 0600."""
    files = [path for path in directory.rglob("*") if path_checks.is_file(path)]
    fail_step_unless(files, f"{directory} is empty")
    for path in files:
        content = path.read_bytes()
        mode = stat.S_IMODE(path.stat().st_mode)
        public = content.startswith(b"-----BEGIN CERTIFICATE-----")
        fail_step_unless(public or mode == PRIVATE_MODE, f"{path} has mode {mode:o}, not 600")
        fail_step_unless(
            b"PRIVATE KEY" not in content, f"{path} contains an unencrypted private key"
        )
        _check_not_plain_der_key(path)


def _check_not_plain_der_key(path: Path) -> None:
    try:
        serialization.load_der_private_key(path.read_bytes(), password=None)
    except ValueError, TypeError:
        return
    raise StepError(f"{path} is an unencrypted private key")
