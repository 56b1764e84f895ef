"""The core of certmesh.

- `server` is the broker process, and the only code that opens the ledger and the CA key.
- `cli` is the `certmesh` command.
- `client`, `wire` and `common` are what every process shares: the ZeroMQ client, the messages, and
  support code.
"""

__path__ = [*__path__, f"{__path__[0]}/_released"]
