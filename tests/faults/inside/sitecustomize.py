"""Imported by every Python that has this directory on its path; puts failpoints into some.

The processes of the product that are not named here notice nothing.
"""

import os
import sys

PROGRAMS = {"broker", "workers.renewal"}

if "CERTMESH_FAILPOINT" in os.environ and "-m" in sys.orig_argv[1:3]:
    program = sys.orig_argv[sys.orig_argv.index("-m") + 1]
    if program in PROGRAMS:
        from tests.faults.inside import failpoints

        failpoints.install(program)

if "workers.shared.supervisord" in sys.orig_argv:
    # With it no program would be a fork. Forks keep `sys.path`, and run this file again.
    os.environ.pop("PYTHONPATH", None)
