"""What a port's responses to the test certificates prove after a reload."""

from contextlib import nullcontext

import pytest

from workers.renewal import crl_check, logic


@pytest.mark.parametrize(
    ("own", "newest", "always", "none", "state"),
    [
        (200, 400, 400, 400, "newest"),
        (200, 200, 400, 400, "old"),
        (200, 200, 200, 400, "none"),
        (200, 200, 200, 200, "open"),
        (403, 403, 403, 400, "shut"),
        (200, 403, 403, 400, "shut"),
        (502, 502, 502, 400, "shut"),
    ],
)
def test_only_an_admitted_certificate_counts_against_a_port(own, newest, always, none, state):
    statuses = {"own": own, "newest": newest, "always": always, "none": none}
    assert logic.infer_crl_after_reload(lambda which: f"HTTP/1.1 {statuses[which]}") == state


@pytest.mark.parametrize(
    ("last", "state", "fails"),
    [
        (logic.CRLTest("", ("new.lan:8443",)), "open", True),
        (logic.CRLTest("", ("old.lan:8443",)), "none", True),
        (logic.CRLTest("tcp://127.0.0.2:8443", ("old.lan:8443",)), "open", True),
        (logic.CRLTest("", ("old.lan:8443",)), "open", False),
        (logic.CRLTest("", ("new.lan:443",)), "none", False),
    ],
)
def test_port_must_go_on_checking_the_crl_under_a_new_name(monkeypatch, last, state, fails):
    fetched = nullcontext((1, "", {"newest": None}))
    monkeypatch.setattr(crl_check, "_fetch_test_certificates", lambda *_: fetched)
    monkeypatch.setattr(crl_check, "_is_on_own_crl", lambda *_: True)
    monkeypatch.setattr(crl_check, "RELOAD_MS", 0)
    monkeypatch.setattr(logic, "infer_crl_after_reload", lambda _: state)
    targets = ["tcp://127.0.0.2:8443"]
    result = crl_check.probe_service(None, None, targets, ["new.lan"], last, is_routine=True)
    assert bool(result.outdated_port) == fails
