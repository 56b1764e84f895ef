"""What a port's responses to the test certificates prove after a reload."""

from contextlib import nullcontext

import pytest

from workers.renewal import crl_check, logic

REVOKED = f"403 Forbidden\r\n{logic.VERDICT_HEADER}: revoked\r\n"


@pytest.mark.parametrize(
    ("own", "newest", "always", "none", "state"),
    [
        (200, 400, 400, 400, "newest"),
        (200, 200, 400, 400, "old"),
        (200, 200, 200, 400, "none"),
        (200, 200, 200, 200, "open"),
        (403, 403, 403, 400, "error"),
        (400, 400, 400, 400, "shut"),
        (403, REVOKED, REVOKED, 400, "checked"),
        (200, 403, 403, 400, "shut"),
        (502, 502, 502, 400, "error"),
    ],
)
def test_only_an_admitted_certificate_counts_against_a_port(own, newest, always, none, state):
    statuses = {"own": own, "newest": newest, "always": always, "none": none}
    assert logic.infer_crl_after_reload(lambda which: f"HTTP/1.1 {statuses[which]}") == state


PORT = "tcp://127.0.0.2:8443"


def probe(monkeypatch, last, states, *, is_listening=True):
    """Test a port that answers for each name in `states` as given there."""
    fetched = nullcontext((1, "", {"newest": None}))
    monkeypatch.setattr(crl_check, "_fetch_test_certificates", lambda *_: fetched)
    monkeypatch.setattr(crl_check, "_is_on_own_crl", lambda *_: True)
    monkeypatch.setattr(crl_check, "_is_listening", lambda _: is_listening)
    monkeypatch.setattr(crl_check, "RELOAD_MS", 0)
    monkeypatch.setattr(crl_check, "_make_client_certificate_probe", lambda _, name, *__: name)
    monkeypatch.setattr(logic, "infer_crl_after_reload", states.get)
    return crl_check.probe_service(None, None, [PORT], list(states), last, is_routine=False)


@pytest.mark.parametrize(
    ("had_failed", "readers", "states", "fails"),
    [
        (False, ("new.lan:8443",), {"new.lan": "open"}, True),
        (False, ("old.lan:8443",), {"new.lan": "none"}, True),
        (False, ("new.lan:443",), {"new.lan": "none"}, True),
        (False, ("old.lan:8443",), {"new.lan": "open"}, False),
        (False, (), {"new.lan": "none"}, False),
        (True, ("old.lan:8443",), {"new.lan": "open"}, True),
        (True, ("new.lan:443",), {"new.lan": "open"}, True),
        (True, ("old.lan:8443",), {"blog.lan": "open", "new.lan": "newest"}, False),
        (False, ("new.lan:8443",), {"new.lan": "error"}, True),
        (False, ("new.lan:8443",), {"new.lan": "newest", "blog.lan": "error"}, False),
        (False, ("new.lan:8443",), {"new.lan": "shut"}, False),
        (True, ("new.lan:8443",), {"new.lan": "shut", "blog.lan": "newest"}, True),
        (True, ("new.lan:8443",), {"new.lan": "silent"}, True),
        (True, ("new.lan:8443",), {"new.lan": "newest"}, False),
        (True, ("new.lan:8443",), {"new.lan": "checked"}, False),
        (True, (), {"new.lan": "open"}, False),
    ],
)
def test_service_must_go_on_checking_the_crl_under_a_new_name_or_port(
    monkeypatch, had_failed, readers, states, fails
):
    result = probe(monkeypatch, logic.CRLTest(PORT if had_failed else "", readers), states)
    assert bool(result.outdated_port) == fails
    assert probe(monkeypatch, result, states) == result


def test_stopping_a_failed_service_is_no_repair(monkeypatch):
    last = logic.CRLTest(PORT, ("new.lan:8443",))
    assert probe(monkeypatch, last, {"new.lan": "silent"}, is_listening=False) is None
