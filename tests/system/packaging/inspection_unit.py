"""Ask a packaged host's root unit for an inspection, as its node does."""

import json

from tests.support.polling import eventually
from tests.system.packaging.deployment_site import WAIT_S

INSPECT = """
import socket
with socket.socket(socket.AF_UNIX) as unit:
    unit.connect("/run/certmesh-inspect.sock")
    print(unit.makefile().read(), end="")
"""


def run_python(host, user, script):
    return host.site.host.run("runuser", "-u", user, "--", "/usr/bin/python3", "-c", script)


def inspect(host):
    """Return the labels of the inspected sites. The node may be using the unit just now."""
    text = eventually(lambda: run_python(host, "certmesh", INSPECT).stdout, WAIT_S)
    return json.loads(text)["inspected"]
