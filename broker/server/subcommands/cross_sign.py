"""`python -m broker request-cross|sign-cross SETTINGS`: cross-sign with an external root.

These are separate processes, so that the running broker sees neither the mesh's root key (used by
`request-cross`) nor the external root's key (used by `sign-cross`).
"""

import os
import sys

import msgspec

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.clock import wall_clock_s
from broker.common.errors import NoMeshError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.authority.keys import root_key
from broker.server.authority.keys.vault import StoredCA, find_sealed_root_key, load_ca_key_directory
from broker.server.authority.signing.issue import SERIAL_BYTES, make_serial_from_random_bytes
from broker.server.engine.node.ledger_factory import read_local_ledger
from broker.server.ledger.features.root_key import read_shared_root_key
from broker.server.rules.pki import external_root
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.subcommands.json_command import run_json_command
from broker.wire.authority import cross_sign_and_migrate


def run_cross_signing_csr_command(settings: Settings, paths: Paths) -> int:
    """Read `CrossSignCSRParams` from stdin and print a CSR for the mesh's root."""

    def build_cross_signing_csr(raw: bytes) -> cross_sign_and_migrate.CrossSignCSRResult:
        params = msgspec.json.decode(raw, type=cross_sign_and_migrate.CrossSignCSRParams)
        vault = require_ca_key_directory(paths)
        shared = b""
        if params.kit:
            with read_local_ledger(settings, paths) as db:
                shared = read_shared_root_key(db, compute_sha256_fingerprint(vault.root))
        copies = root_key.RootKeyCopies(vault, find_sealed_root_key(paths.authority, vault), shared)
        key = copies.decrypt(params.passphrase.encode(), params.kit)
        return cross_sign_and_migrate.CrossSignCSRResult(
            external_root.create_cross_sign_csr(vault.root, key), vault.root
        )

    return run_json_command(lambda: build_cross_signing_csr(sys.stdin.buffer.read()))


def run_cross_sign_root_command(_settings: Settings, paths: Paths) -> int:
    """Read `CrossSignParams` from stdin, cross-sign the mesh's root and print the result."""

    def sign_with_external_root(raw: bytes) -> cross_sign_and_migrate.CrossSignResult:
        params = msgspec.json.decode(raw, type=cross_sign_and_migrate.CrossSignParams)
        vault = require_ca_key_directory(paths)
        chain = external_root.build_chain_to_external_root(params.outside, params.key)
        external_root.require_chain_valid_at(chain, wall_clock_s())
        serials = (
            make_serial_from_random_bytes(os.urandom(SERIAL_BYTES)),
            make_serial_from_random_bytes(os.urandom(SERIAL_BYTES)),
        )
        return cross_sign_and_migrate.CrossSignResult(
            split_concatenated_der(
                external_root.cross_sign_mesh_root(
                    chain, params.key, (vault.root, vault.issuing), serials
                )
            ),
            chain,
        )

    return run_json_command(lambda: sign_with_external_root(sys.stdin.buffer.read()))


def require_ca_key_directory(paths: Paths) -> StoredCA:
    vault = load_ca_key_directory(paths.authority)
    if vault is None:
        raise NoMeshError(
            "this machine has no CA", hint=Command("certmesh ca show", on="a CA host")
        )
    return vault
