"""Files that a power cut leaves empty, on real nodes: they go on, or say what brings them back."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.faults.pool import Pool
from tests.support import eventually

PORT = 17752
pytestmark = [pytest.mark.faults, pytest.mark.mesh, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def atlas() -> Iterator[Pool]:
    """A primary that runs."""
    found = Pool.create(PORT)
    try:
        found.certmesh("up")
        eventually(found.is_ok, within_s=30)
        yield found
    finally:
        found.remove()


@pytest.fixture(scope="module")
def nas(atlas: Pool) -> Iterator[Pool]:
    """A member that runs; one that comes a moment before its turn at the CA waits for one more."""
    found = atlas.joined("nas", "127.0.0.2", 'renewal.backoff_min="1s"')
    try:
        found.certmesh("up")
        eventually(found.is_ok, within_s=30)
        yield found
    finally:
        found.remove()


def versions(pool: Pool) -> list[Path]:
    """Return the versions of a node's certificate, oldest first."""
    return sorted((pool.home / "certs" / pool.name).glob("v*"))


def empty(directory: Path) -> None:
    """Leave names without content."""
    for path in directory.iterdir():
        path.write_bytes(b"")


def serves(pool: Pool, version: str) -> bool:
    """Whether the mesh port shows the certificate of a version."""
    door = f"{pool.address}:{pool.port + 1}"
    live = pool.home / "certs" / pool.name / "live"
    done = pool.run("cert", "check", door, "--name", pool.name)
    return live.readlink().name == version and done.returncode == 0


@pytest.mark.parametrize(
    "running",
    [False, pytest.param(True, marks=pytest.mark.long)],
    ids=["at the start", "while it runs"],
)
def test_a_member_goes_on_with_the_version_before_and_renews(nas: Pool, *, running: bool) -> None:
    """The mesh port stayed shut, and nothing was renewed, until a person came."""
    eventually(lambda: nas.run("cert", "renew").returncode == 0, within_s=30)
    count = len(versions(nas))
    if not running:
        nas.certmesh("down")
    empty(versions(nas)[-1])
    if not running:
        nas.certmesh("up")
    eventually(lambda: len(versions(nas)) > count, within_s=30)
    eventually(lambda: serves(nas, versions(nas)[-1].name), within_s=30)
    eventually(nas.is_ok, within_s=30)


def test_a_primary_without_any_whole_version_makes_itself_another_one(atlas: Pool) -> None:
    """On the first day there is only one, and nobody else could sign."""
    atlas.certmesh("down")
    count = len(versions(atlas))
    for version in versions(atlas):
        empty(version)
    atlas.run("up")
    eventually(lambda: len(versions(atlas)) > count, within_s=30)
    eventually(atlas.is_ok, within_s=30)


def test_a_member_that_lost_every_version_comes_back_by_what_status_says(
    atlas: Pool, nas: Pool
) -> None:
    """The advice was `cert renew`, which said to look at the status, which said to renew."""
    nas.certmesh("down")  # while its mesh port is open the CA may still bring another one
    for version in versions(nas):
        empty(version)
    nas.run("up", "--timeout", "5s")

    def advised() -> list[str]:
        view = json.loads(nas.run("status").stdout)
        return [text for text in view["attention"] if "is whole" in text]

    [text] = eventually(advised, within_s=30)
    there, here = re.findall(r"certmesh ([a-z][^,;]*?)(?:,|$)", text)
    invite = atlas.certmesh(*shlex.split(there))["invite"]
    nas.certmesh(*shlex.split(here.replace("INVITE", invite)), "--yes")
    nas.certmesh("up")
    eventually(nas.is_ok, within_s=30)
    eventually(atlas.is_ok, within_s=30)
