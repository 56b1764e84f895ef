"""Selects the chain file for certmesh's own listeners, without importing cryptography."""

from pathlib import Path

from broker.common import path_checks

LISTENER_CHAIN_FILE = "door.pem"
"""The listeners' chain file. It exists only if `fullchain.pem` has cross-signed certificates."""


def get_tls_listener_chain_path(directory: Path) -> Path:
    """Return the PEM file in `directory` that has only the leaf and the issuing certificate."""
    listener_chain = directory / LISTENER_CHAIN_FILE
    return listener_chain if path_checks.exists(listener_chain) else directory / "fullchain.pem"
