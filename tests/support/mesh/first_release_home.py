"""Loads a home directory created by the first release, to test backward compatibility.

It was created with `certmesh init home --profile just-me --node-name atlas` and the shared test
passphrase. Its secrets are throwaway values.
"""

import base64
import json
import sqlite3
from pathlib import Path

from broker.common.runtime.paths import resolve_node_paths
from broker.server.authority.keys.vault import ISSUING_FILE, ROOT_FILE
from broker.server.periodic import PeriodicTasks
from broker.wire.authority.ca import CreateMeshResult
from tests.support.mesh.in_process_broker import InProcessBroker, make_broker_settings
from tests.support.mesh.in_process_mesh import (
    PLACEHOLDER_PEER,
    FakeClock,
    InProcessMesh,
    InProcessNode,
)

FIXTURE_DIR = Path(__file__).with_name("released")
CREATED_AT = 1_797_956_229
"""The CA's creation time.

The fake clock starts here so that tests still pass after the CA expires.
"""
SECOND_CREATED_AT = 1_798_261_464


def open_first_release_mesh(home: Path, clock: FakeClock) -> InProcessMesh:
    """Open the first release's mesh one hour after its creation and certify the primary."""
    return _open_released_mesh(home, clock, FIXTURE_DIR, CREATED_AT)


def open_second_release_mesh(home: Path, clock: FakeClock) -> InProcessMesh:
    """Open the mesh that commit ebe1fb4 created, and certify its primary.

    It was created with the same command as the first release's mesh, and is opened the same way.
    """
    return _open_released_mesh(home, clock, FIXTURE_DIR / "ebe1fb4", SECOND_CREATED_AT)


def _open_released_mesh(
    home: Path, clock: FakeClock, fixture: Path, created_at: int
) -> InProcessMesh:
    clock.wall_ns = (created_at + 3600) * 1_000_000_000
    settings = make_broker_settings()
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    sealed = json.loads((fixture / "sealed.json").read_text(encoding="utf-8"))
    files = {relative_path: base64.b64decode(text) for relative_path, text in sealed.items()}
    files |= {f"ca/{name}": (fixture / name).read_bytes() for name in (ROOT_FILE, ISSUING_FILE)}
    files["membership.json"] = (fixture / "membership.json").read_bytes()
    for relative_path, content in files.items():
        (home / relative_path).parent.mkdir(mode=0o700, exist_ok=True)
        (home / relative_path).write_bytes(content)
        (home / relative_path).chmod(0o600)
    connection = sqlite3.connect(paths.ledger, isolation_level=None)
    connection.executescript((fixture / "ledger.sql").read_text(encoding="utf-8"))
    connection.close()
    paths.ledger.chmod(0o600)
    creation = CreateMeshResult("", "home", "home.internal", "", "atlas", "", "")
    broker = InProcessBroker(
        paths, settings, creation, InProcessBroker.open_ledger_and_build_subsystems(settings, paths)
    )
    mesh = InProcessMesh(home, clock)
    mesh.nodes["atlas"] = atlas = InProcessNode(
        "atlas", broker, PLACEHOLDER_PEER, PeriodicTasks(broker.subsystems)
    )
    mesh.run(10_000, until=lambda: mesh.is_active_primary(atlas))
    mesh._issue_first_primary_certificate(atlas)
    return mesh
