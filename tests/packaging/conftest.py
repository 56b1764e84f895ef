"""The Debian package, built once for all tests that install it."""

import pytest

from contrib.debian.build import lay_out, pack


@pytest.fixture(scope="session")
def old_and_new_debs(tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, bytes]:
    """The package in two versions, older first."""
    directory = tmp_path_factory.mktemp("deb")
    lay_out(directory / "tree")
    made = [pack(directory / "tree", release, directory, "none") for release in ("1.0.0", "1.0.1")]
    return made[0].read_bytes(), made[1].read_bytes()
