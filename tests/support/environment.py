"""Give tests, and the nodes that they start, the environment of a new user.

A variable such as `SSL_CERT_FILE` or `HTTPS_PROXY` can hide a fault or cause one.
"""

import os
import re

KEPT = re.compile(
    r"PATH|HOME|USER|LOGNAME|TMPDIR|PYTHONPATH|(PY)?TEST_.*"
    r"|NETWORKS|OPENSSH_SUITES|CONTAINERS_(STORAGE_)?CONF"
)
ORIGINAL = dict(os.environ)
"""For a test that downloads packages, and so needs this machine's proxy and trust settings."""


def clean() -> None:
    for name in [name for name in os.environ if not KEPT.fullmatch(name)]:
        del os.environ[name]
    os.environ["LANG"] = "C.UTF-8"
