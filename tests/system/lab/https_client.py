"""Send one HTTPS request from a lab host, with the body read from standard input.

Arguments: address, port, server name, root certificate, identity, method and path. The identity is
a directory with `fullchain.pem` and `key.pem`, or `-` for none. Prints a JSON object with `status`
and a base64 `body`, or with `refused` and the reason if TLS or the connection failed.
"""

import base64
import http.client
import json
import socket
import ssl
import sys
from pathlib import Path
from typing import override

TIMEOUT_S = 5.0


class FixedAddressHTTPSConnection(http.client.HTTPSConnection):
    """An HTTPS connection that connects to one address and verifies a different server name."""

    def __init__(self, endpoint: tuple[str, int], name: str, context: ssl.SSLContext) -> None:
        super().__init__(name, timeout=TIMEOUT_S, context=context)
        self._endpoint, self._name, self._trust = endpoint, name, context

    @override
    def connect(self) -> None:
        """Connect and perform the TLS handshake."""
        plain = socket.create_connection(self._endpoint, TIMEOUT_S)
        self.sock = self._trust.wrap_socket(plain, server_hostname=self._name)


def main() -> int:
    """Send the request and print the result."""
    address, port, name, root, identity, method, path = sys.argv[1:]
    context = ssl.create_default_context(cafile=root)
    if identity != "-":
        context.load_cert_chain(Path(identity, "fullchain.pem"), Path(identity, "key.pem"))
    connection = FixedAddressHTTPSConnection((address, int(port)), name, context)
    result: dict[str, object]
    try:
        headers = {"Content-Type": "application/json"}
        connection.request(method, path, sys.stdin.buffer.read() or None, headers)
        answer = connection.getresponse()
        body = base64.b64encode(answer.read()).decode()
        result = {"status": answer.status, "body": body}
    except (OSError, http.client.HTTPException) as error:
        result = {"refused": f"{type(error).__name__}: {error}"}
    finally:
        connection.close()
    sys.stdout.write(json.dumps(result) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
