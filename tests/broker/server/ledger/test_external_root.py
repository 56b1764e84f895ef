"""How the ledger stores external roots and their cross-certificates."""

from pathlib import Path

import pytest

from broker.server.ledger.projections.external_root import ExternalRoot
from broker.wire.journal.facts import RootCrossSigned
from tests.support.ledger.fact_builders import NOW, mesh_created
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger

pytestmark = both_backends


@pytest.mark.long
def test_cross_certificate_is_kept_until_a_new_one_is_installed(home: Path) -> None:
    """Devices must keep working while a new cross-signing request is pending."""
    ledger = open_test_ledger(home)
    ledger.begin()
    ledger.append(mesh_created(), actor="init", now=NOW)
    steps = [
        (RootCrossSigned("cc", b"old"), ExternalRoot(b"old", b"")),
        (RootCrossSigned("cc", b"old", b"first"), ExternalRoot(b"old", b"first")),
        (RootCrossSigned("cc", b"other"), ExternalRoot(b"other", b"first")),
        (RootCrossSigned("cc", b"other", b"second"), ExternalRoot(b"other", b"second")),
    ]
    for fact, expected in steps:
        ledger.append(fact, actor="ann", now=NOW)
        assert ledger.get_external_root("cc") == expected
    assert ledger.get_external_root("dd") is None
    ledger.close()
