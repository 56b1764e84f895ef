"""The container's health check: exit with 0 if the node's admin API answers.

It uses the Unix socket, because with host networking a port may belong to another node. It avoids
/readyz, which fails while the CA is locked, when a restart would not help.
"""

import os
import socket
import sys

with socket.socket(socket.AF_UNIX) as api:
    api.settimeout(5)
    try:
        api.connect(f"{os.environ['CERTMESH_HOME']}/run/api.sock")
        api.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        status = api.recv(64).split()[1:2]
    except OSError as error:
        sys.exit(f"the node is not running: {error}")
sys.exit(status != [b"200"])
