"""The core of certmesh. Its packages form three groups.

- Shared: `wire`, `client`, `certfiles`, `runtime`, `settings`, `display`, `host`, `deploy` and the
  modules `clock`, `errors`, `text` and `units`. Workers and the CLI may import only these.
- The command line: `cli` and `demo`.
- The broker process: everything else. Only these packages open the ledger and the CA key.
"""
