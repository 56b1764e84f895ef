"""Run the client commands that the manual shows."""

import subprocess
from collections.abc import Mapping
from types import MappingProxyType

from tests.support.services.third_party_programs import (
    make_env_with_library_paths,
)

CLIENT_TIMEOUT_S = 60


def run_client_command(
    command: list[str], extra_env: Mapping[str, str] = MappingProxyType({})
) -> subprocess.CompletedProcess[str]:
    """Run a client command and capture its output."""
    return subprocess.run(
        command,
        capture_output=True,
        text=True,
        check=False,
        env={**make_env_with_library_paths(), **extra_env},
        timeout=CLIENT_TIMEOUT_S,
    )
