"""The key exchange that docs/reference/security.md promises for the packages."""

import json
import subprocess

import pytest

from contrib.packages import runtime, targets
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import install_certificate_and_membership

pytestmark = pytest.mark.long


def test_packaged_nodes_use_a_post_quantum_key_exchange_unless_the_peer_lacks_it(paths):
    install_certificate_and_membership(paths, SmallCA("home"))
    python = runtime.prepare(targets.find_native()) / "bin/python3"
    command = (python, "-EB", "-m", "tests.support.packaging.key_exchange", paths.settings)
    assert json.loads(subprocess.check_output(command, cwd=targets.CHECKOUT)) == {
        "enrollment": "X25519MLKEM768",
        "mesh": "X25519MLKEM768",
        "classical peer": "X25519",
    }
