"""What a port's responses to the test certificates prove after a reload."""

from contextlib import nullcontext
from functools import partial
from itertools import chain, repeat
from unittest.mock import Mock

import pytest

from tests.support.polling import eventually
from workers.renewal.services import crl_check, site_logic
from workers.renewal.services.crl_verifier import CRLVerifier

REVOKED = f"403 Forbidden\r\n{site_logic.VERDICT_HEADER}: revoked\r\n"


@pytest.mark.parametrize(
    ("own", "newest", "always", "none", "state"),
    [
        (200, 400, 400, 400, "newest"),
        (200, 200, 400, 400, "old"),
        (200, 200, 200, 400, "none"),
        (200, 200, 200, 200, "open"),
        (403, 403, 403, 400, "error"),
        (400, 400, 400, 400, "shut"),
        (503, 503, 200, 503, "open"),
        (302, 429, 302, 429, "open"),
        (503, 400, 400, 400, "newest"),
        (403, REVOKED, REVOKED, 400, "checked"),
        (200, 403, 403, 400, "checked"),
        (502, 502, 502, 400, "error"),
    ],
)
def test_only_an_admitted_certificate_counts_against_a_port(own, newest, always, none, state):
    statuses = {"own": own, "newest": newest, "always": always, "none": none}
    responses = {which: f"HTTP/1.1 {status}" for which, status in statuses.items()}
    assert site_logic.infer_crl_after_reload(responses.get, is_reader=False) == state


def test_known_reader_may_refuse_with_403():
    responses = {"own": "HTTP/1.1 200", "newest": "HTTP/1.1 403", "always": "HTTP/1.1 403"}
    assert site_logic.infer_crl_after_reload(responses.get, is_reader=True) == "newest"


def script(usual, start, interruption):
    """Answer as in `usual`, but with the responses in `interruption` from connection `start` on."""
    overrides = chain(repeat(None, start), interruption, repeat(None))
    return lambda which: next(overrides) or usual[which]


INFERENCES = (
    site_logic.infer_crl_loaded_by_service,
    partial(site_logic.infer_crl_after_reload, is_reader=False),
)
CERTIFICATES = ("own", "newest", "always", "none")


@pytest.mark.parametrize("infer", INFERENCES)
@pytest.mark.parametrize("answer", [site_logic.SILENT, "HTTP/1.1 200"])
@pytest.mark.parametrize("start", range(4))
@pytest.mark.parametrize("closed", range(3))
def test_service_that_stops_during_the_test_proves_nothing(infer, answer, start, closed):
    stop = chain(repeat(site_logic.REFUSED, closed), repeat(site_logic.UNREACHABLE))
    state = infer(script(dict.fromkeys(CERTIFICATES, answer), start, stop))
    assert state == "silent" or (state == "shut" and closed == 2 and start < 2)


@pytest.mark.parametrize("infer", INFERENCES)
@pytest.mark.parametrize("start", range(4))
def test_connection_closed_by_a_restart_is_no_refusal(infer, start):
    usual = dict.fromkeys(CERTIFICATES, site_logic.SILENT)
    assert infer(script(usual, start, [site_logic.REFUSED])) == "open"


@pytest.mark.parametrize("infer", INFERENCES)
@pytest.mark.parametrize("answer", [site_logic.SILENT, "HTTP/1.1 200"])
@pytest.mark.parametrize(("admitted", "state"), list(enumerate(["shut", "newest", "old", "none"])))
def test_running_service_may_refuse_by_closing_the_connection(infer, answer, admitted, state):
    responses = dict.fromkeys(CERTIFICATES, site_logic.REFUSED)
    responses |= dict.fromkeys(CERTIFICATES[:admitted], answer)
    assert infer(responses.get) == state


PORT = "tcp://127.0.0.2:8443"


def probe(monkeypatch, last, states, *, listens=(True, True), expects_newest=True):
    """Test a port that answers for each name in `states` as given there."""
    fetched = nullcontext((1, "", {"newest": None}))
    monkeypatch.setattr(crl_check, "_fetch_test_certificates", lambda *_: fetched)
    monkeypatch.setattr(crl_check, "_is_on_own_crl", lambda *_: True)
    listening = iter(listens)
    monkeypatch.setattr(crl_check, "_is_listening", lambda _: next(listening))
    monkeypatch.setattr(crl_check, "RELOAD_MS", 0)
    monkeypatch.setattr(crl_check, "_make_client_certificate_probe", lambda _, name, *__: name)
    monkeypatch.setattr(site_logic, "infer_crl_after_reload", lambda name, **_: states[name])
    return crl_check.probe_service(
        None, None, [PORT], list(states), last, expects_newest=expects_newest
    )


@pytest.mark.parametrize(
    ("had_failed", "readers", "states", "fails"),
    [
        (False, ("new.lan:8443",), {"new.lan": "open"}, True),
        (False, ("old.lan:8443",), {"new.lan": "none"}, True),
        (False, ("new.lan:443",), {"new.lan": "none"}, True),
        (False, ("old.lan:8443",), {"new.lan": "open"}, True),
        (False, ("new.lan:443",), {"new.lan": "open"}, True),
        (False, (), {"new.lan": "none"}, False),
        (True, ("old.lan:8443",), {"new.lan": "open"}, True),
        (True, ("new.lan:443",), {"new.lan": "open"}, True),
        (True, ("old.lan:8443",), {"blog.lan": "open", "new.lan": "newest"}, False),
        (False, ("new.lan:8443",), {"new.lan": "error"}, True),
        (False, ("new.lan:8443",), {"new.lan": "newest", "blog.lan": "error"}, False),
        (False, ("new.lan:8443",), {"new.lan": "shut"}, True),
        (True, ("new.lan:8443",), {"new.lan": "shut", "blog.lan": "newest"}, True),
        (False, ("new.lan:8443",), {"new.lan": "silent"}, False),
        (True, ("new.lan:8443",), {"new.lan": "newest"}, False),
        (True, ("new.lan:8443",), {"new.lan": "checked"}, False),
        (True, (), {"new.lan": "open"}, False),
    ],
)
def test_service_must_go_on_checking_the_crl_under_a_new_name_or_port(
    monkeypatch, had_failed, readers, states, fails
):
    result = probe(monkeypatch, site_logic.CRLTest(PORT if had_failed else "", readers), states)
    assert bool(result.fault) == fails
    assert probe(monkeypatch, result, states) == result


def test_stopping_a_failed_service_is_no_repair(monkeypatch):
    last = site_logic.CRLTest(PORT, ("new.lan:8443",))
    assert probe(monkeypatch, last, {"new.lan": "silent"}, listens=[False]) is None
    assert probe(monkeypatch, last, {"new.lan": "silent"}) is None


@pytest.mark.parametrize("still_listens", [False, True])
def test_stopping_before_the_lan_address_is_tested_is_no_repair(monkeypatch, still_listens):
    paths = [("a.lan", PORT, True), ("b.lan", "tcp://127.0.0.3:8443", False)]
    monkeypatch.setattr(crl_check, "_iter_client_paths", lambda *_: paths)
    last, states = site_logic.CRLTest(PORT, ("a.lan:8443",)), {"a.lan": "newest", "b.lan": "silent"}
    result = probe(monkeypatch, last, states, listens=[True, still_listens])
    assert result == (site_logic.CRLTest("", last.readers) if still_listens else None)


@pytest.mark.parametrize("fault", ["", "port 443 admits revoked clients"])
def test_probing_only_the_public_port_neither_raises_nor_clears_a_fault(monkeypatch, fault):
    last = site_logic.CRLTest(fault, ("new.lan:443",), (8443,))
    assert probe(monkeypatch, last, {"new.lan": "open"}) == last


@pytest.mark.parametrize("expects_newest", [False, True])
def test_older_crl_is_a_fault_once_the_newest_was_delivered(monkeypatch, expects_newest):
    last = site_logic.CRLTest("", ("new.lan:8443",))
    result = probe(monkeypatch, last, {"new.lan": "old"}, expects_newest=expects_newest)
    assert bool(result.fault) == expects_newest


@pytest.mark.parametrize(
    ("loaded", "has_missed", "expected"),
    [("new", False, True), ("old", False, False), ("old", True, True)],
)
def test_routine_test_excuses_an_older_crl_only_if_it_revokes_the_same(
    monkeypatch, loaded, has_missed, expected
):
    hooks = Mock(crl_test=site_logic.CRLTest("", ("new.lan:8443",)), is_crl_unverified=False)
    hooks.read_crl_versions.return_value = loaded, "new"
    hooks.has_missed_revocations.return_value = has_missed
    monkeypatch.setattr(crl_check, "probe_service", probe_service := Mock())
    verifier = CRLVerifier(None, hooks, [PORT])
    verifier.advance(Mock(), Mock(), is_served=True)
    eventually(lambda: verifier.has_result)
    assert probe_service.call_args.kwargs == {"expects_newest": expected}


def test_reader_is_remembered_if_the_crl_changes_during_its_first_test(monkeypatch):
    """A service that may not be reloaded gets no second test unless it is a known reader."""
    hooks = Mock(crl_test=site_logic.CRLTest(), is_crl_unverified=True)
    hooks.read_crl_versions.return_value = "old", "new"
    hooks.request_crl_reload.return_value = False
    outdated = site_logic.CRLTest("has an outdated CRL", ("new.lan:8443",))
    monkeypatch.setattr(crl_check, "probe_service", Mock(return_value=outdated))
    verifier = CRLVerifier(None, hooks, [PORT])
    verifier.advance(Mock(), Mock(), is_served=True)
    eventually(lambda: verifier.has_result)
    assert not verifier.advance(Mock(), Mock(), is_served=True)
    hooks.record_crl_test.assert_called_once_with(site_logic.CRLTest("", outdated.readers))


def test_service_is_tested_once_each_time_it_starts_to_be_served(monkeypatch):
    hooks = Mock(
        crl_test=site_logic.CRLTest(), is_crl_unverified=False, was_tested_while_served=False
    )
    hooks.read_crl_versions.return_value = "new", "new"
    monkeypatch.setattr(crl_check, "probe_service", Mock(return_value=site_logic.CRLTest()))
    verifier, find_primary = CRLVerifier(None, hooks, [PORT]), Mock()
    for is_served, tests in ((True, 1), (True, 1), (False, 1), (True, 2), (True, 2)):
        verifier.advance(find_primary, Mock(), is_served=is_served)
        assert find_primary.call_count == tests
        if hooks.record_crl_test.call_count < tests:
            eventually(lambda: verifier.has_result)
            verifier.advance(find_primary, Mock(), is_served=is_served)
        assert hooks.record_crl_test.call_count == tests
        hooks.record_tested_while_served.assert_called_with(value=is_served)
    hooks.was_tested_while_served = True  # as after a restart of the node
    CRLVerifier(None, hooks, [PORT]).advance(find_primary, Mock(), is_served=True)
    assert find_primary.call_count == 2


@pytest.mark.parametrize("order", [("a.lan", "b.lan"), ("b.lan", "a.lan")])
@pytest.mark.parametrize(
    ("site", "a", "b", "failing"),
    [
        ("a.lan:8443", "open", "none", "b.lan"),
        ("a.lan:8443", "open", "open", "b.lan"),
        ("a.lan:8443", "none", "newest", ""),
        ("8443", "open", "none", ""),
        ("443", "open", "newest", "a.lan"),
    ],
)
def test_reset_excuses_only_the_named_site(monkeypatch, *, order, site, a, b, failing):
    states = dict.fromkeys(order) | {"a.lan": a, "b.lan": b}
    failed = probe(monkeypatch, site_logic.CRLTest("", ("a.lan:8443", "b.lan:8443")), states)
    result = probe(monkeypatch, failed.excuse((site,)), states)
    assert result.fault.partition(" ")[0] == failing
    assert probe(monkeypatch, result, states) == result


@pytest.mark.parametrize("reader", ["new.lan:8443", "old.lan:8443", "new.lan:443"])
@pytest.mark.parametrize("state", ["open", "none"])
def test_excuse_lasts_until_the_site_checks_the_crl_again(monkeypatch, reader, state):
    last = probe(monkeypatch, site_logic.CRLTest("", (reader,)), {"new.lan": state})
    last = last.excuse(("new.lan:8443",))
    for now, fails in ((state, False), ("silent", False), ("newest", False), (state, True)):
        last = probe(monkeypatch, last, {"new.lan": now})
        assert bool(last.fault) == fails


@pytest.mark.parametrize("site", ["a.lan:8443", "8443"])
@pytest.mark.parametrize("other", ["newest", "open"])
def test_site_that_was_made_public_must_check_the_crl_when_private_again(monkeypatch, site, other):
    last = site_logic.CRLTest(PORT, ("a.lan:8443",)).excuse((site,))
    for state, fails in (("open", False), ("silent", False), ("none", True)):
        last = probe(monkeypatch, last.excuse(()), {"a.lan": state, "b.lan": other})
        assert bool(last.fault) == fails
    assert not probe(monkeypatch, last.excuse((site,)), {"a.lan": "none", "b.lan": other}).fault
