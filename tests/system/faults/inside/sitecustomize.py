"""Loaded through PYTHONPATH to install failpoints in the broker and the renewal worker.

Other processes are unaffected.
"""

import os
import sys

PROGRAMS = {"broker", "workers.renewal"}

if "CERTMESH_FAILPOINT" in os.environ and "-m" in sys.orig_argv[1:3]:
    program = sys.orig_argv[sys.orig_argv.index("-m") + 1]
    if program in PROGRAMS:
        from tests.system.faults.inside import failpoints

        failpoints.install_failpoints(program)

if "workers.shared.supervisord" in sys.orig_argv:
    # PYTHONPATH would stop supervisord from forking its programs. Forks keep `sys.path` and run
    # this file again.
    os.environ.pop("PYTHONPATH", None)
