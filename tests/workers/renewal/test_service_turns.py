"""The order in which a host's services get their turns."""

from tests.support.workers.service_cert_harness import ServiceCertHarness
from workers.renewal.services.renewer import ServiceRenewer


def test_service_of_a_waiting_command_comes_first_after_a_start(paths, settings, monkeypatch):
    harness = ServiceCertHarness(paths, settings)
    for label in ("books", "films"):
        harness.configure(label)
    harness.renew_due_and_get_error()
    turns = []
    monkeypatch.setattr(ServiceRenewer, "maintain", lambda one, *_: turns.append(one._label))
    harness.add()
    assert turns == ["wiki", "books", "films"]
