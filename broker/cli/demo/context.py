"""State shared by the steps of a demo run."""

import ssl
import subprocess
from pathlib import Path
from typing import Any

import msgspec

from broker.cli.demo.checks import fail_step_unless
from broker.cli.demo.display import DemoProgressPrinter
from broker.cli.demo.node import DemoNode
from broker.cli.demo.tls import TLSIdentity, create_client_tls_context, get_live_tls_identity


class DemoOptions(msgspec.Struct, frozen=True):
    """The demo's command-line options."""

    home: Path = Path(".demo")
    keep: bool = False
    manual: bool = False
    json: bool = False
    color: bool = False
    slow_s: float = 0.0
    only: frozenset[int] = frozenset()


class DemoContext(msgspec.Struct):
    """The state of one demo run. Steps pass data to later steps only through this object."""

    options: DemoOptions
    display: DemoProgressPrinter
    home: Path
    node_a: DemoNode
    node_b: DemoNode
    node_c: DemoNode
    init_result: dict[str, Any] = msgspec.field(default_factory=dict)
    passphrase: str = ""
    app: subprocess.Popen[bytes] | None = None
    successor: DemoNode | None = None

    @property
    def nodes(self) -> tuple[DemoNode, DemoNode, DemoNode]:
        """All three nodes, starting with the one that created the mesh."""
        return (self.node_a, self.node_b, self.node_c)

    @property
    def primary(self) -> DemoNode:
        """The current primary."""
        return self.successor or self.node_a

    @property
    def root_certificate_path(self) -> Path:
        """The path of the mesh's root certificate, fetched once from the primary."""
        return self.home / "root.pem"

    @property
    def pin(self) -> str:
        """The root certificate's SHA-256 fingerprint, as reported by `certmesh init`."""
        pin = self.init_result.get("pin")
        fail_step_unless(pin, "certmesh init did not report a CA fingerprint")
        return str(pin)

    def create_tls_context_for_node(self, node: DemoNode) -> ssl.SSLContext:
        """Return a TLS client context that presents the live certificate of `node`."""
        return create_client_tls_context(self.root_certificate_path, get_live_tls_identity(node))

    def create_tls_context_for_identity(self, identity: TLSIdentity | None) -> ssl.SSLContext:
        """Return a TLS client context that presents `identity`, or no certificate if it is None."""
        return create_client_tls_context(self.root_certificate_path, identity)
