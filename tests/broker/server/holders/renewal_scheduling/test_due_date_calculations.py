"""Time calculations for renewal due dates, backoff, member presence and this node's certificate."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.host_reports.presence import MemberPresence, PresenceTable
from broker.server.engine.node.logic.certificate import LocalCertificateState
from broker.server.rules.policy import renewal_schedule
from broker.server.rules.policy.renewal_schedule import Backoff, compute_renewal_due_time

DAY = 86_400

NOW = UnixSeconds(700)


def test_thirty_day_certificate_is_due_after_twenty_days() -> None:
    due = compute_renewal_due_time(
        UnixSeconds(0), UnixSeconds(30 * DAY), fraction=2 / 3, jitter=0.0
    )
    assert due == 20 * DAY


@given(
    st.integers(0, 2**40),
    st.integers(1, 400 * DAY),
    st.floats(0.05, 0.95),
    st.floats(0, 0.99),
)
def test_due_date_is_never_after_expiry(
    start: int, lifetime: int, fraction: float, jitter: float
) -> None:
    due = compute_renewal_due_time(
        UnixSeconds(start), UnixSeconds(start + lifetime), fraction=fraction, jitter=jitter
    )
    assert due <= start + lifetime


@pytest.mark.parametrize(
    ("end", "fraction", "jitter"), [(0, 0.5, 0.0), (9, 0.0, 0.0), (9, 1.0, 0.0), (9, 0.5, 1.0)]
)
def test_renew_at_with_invalid_arguments_raises_value_error(
    end: int, fraction: float, jitter: float
) -> None:
    with pytest.raises(ValueError, match="lifetime_s"):
        compute_renewal_due_time(UnixSeconds(0), UnixSeconds(end), fraction=fraction, jitter=jitter)


def test_member_initiated_renewal_is_due_later_than_ca_initiated_renewal() -> None:
    """With equal due dates, the CA and the member would both start every renewal."""
    assert (
        renewal_schedule.compute_member_initiated_time(
            UnixSeconds(100), UnixSeconds(0), UnixSeconds(1000)
        )
        == 150
    )


def test_backoff_doubles_up_to_maximum() -> None:
    state, waits = Backoff(), []
    for _ in range(6):
        state = state.compute_next_backoff_after_failure(Millis(0), min_ms=30, max_ms=300)
        waits.append(state.not_before_ms)
    assert waits == [30, 60, 120, 240, 300, 300]
    assert not state.has_elapsed(Millis(299))
    assert state.has_elapsed(Millis(300))


def test_take_unsaved_rows_returns_each_new_heartbeat_only_once() -> None:
    table = PresenceTable({})
    fresh = MemberPresence(UnixSeconds(100), "aa", "served", bundle_sequence=7, skew_s=0)
    stale = MemberPresence(UnixSeconds(10), "bb", "served", bundle_sequence=9, skew_s=0)
    table.store_latest_heartbeat("m1", fresh)
    table.store_latest_heartbeat("m2", stale)
    assert table.get_unsaved_rows_and_mark_clean(with_timestamps=True) == {"m1": fresh, "m2": stale}
    assert table.get_unsaved_rows_and_mark_clean(with_timestamps=True) == {}


def test_unchanged_heartbeat_record_is_saved_only_rarely() -> None:
    """Saving every heartbeat would make an idle mesh write to an SD card every five seconds."""
    table = PresenceTable({})
    first = MemberPresence(UnixSeconds(100), "aa", "served", bundle_sequence=7, skew_s=0)
    again, news = replace(first, seen_at=UnixSeconds(110), skew_s=1), replace(first, served="stale")
    table.store_latest_heartbeat("m1", first)
    assert table.get_unsaved_rows_and_mark_clean(with_timestamps=False) == {"m1": first}
    table.store_latest_heartbeat("m1", again)
    assert table.get_unsaved_rows_and_mark_clean(with_timestamps=False) == {}
    assert table.get_unsaved_rows_and_mark_clean(with_timestamps=True) == {"m1": again}
    table.store_latest_heartbeat("m1", news)
    assert table.get_unsaved_rows_and_mark_clean(with_timestamps=False) == {"m1": news}


def test_every_heartbeat_from_a_timer_member_is_marked_for_saving() -> None:
    table = PresenceTable({})
    for seen_at in (100, 1000):
        run = MemberPresence(UnixSeconds(seen_at), "aa", "served", 7, 0, timer_s=900)
        table.store_latest_heartbeat("m1", run)
        assert table.get_unsaved_rows_and_mark_clean(with_timestamps=False) == {"m1": run}


def test_count_of_members_with_the_current_trust_bundle_excludes_silent_members() -> None:
    table = PresenceTable({})
    for member_id, seen_at, term, sequence in (
        ("holds", 100, 2, 7),
        ("behind", 100, 2, 6),
        ("of-an-earlier-term", 100, 1, 99),
        ("silent", 10, 2, 7),
    ):
        beat = MemberPresence(UnixSeconds(seen_at), "aa", "served", sequence, 0, bundle_term=term)
        table.store_latest_heartbeat(member_id, beat)

    reach = table.classify_members_by_bundle_version((2, 7), UnixSeconds(110), 30)

    assert reach.enforcing == 1
    assert reach.lacking == ["behind", "of-an-earlier-term"]
    assert reach.away == ["silent"]


def test_list_of_members_with_an_expiring_crl_reflects_updates_and_removals() -> None:
    table = PresenceTable({"old": make_presence_with_crl_expiry(10)})
    for member_id, until in (("a", 100), ("b", 30), ("c", 20), ("d", None), ("e", 20)):
        table.store_latest_heartbeat(member_id, make_presence_with_crl_expiry(until))
    table.store_latest_heartbeat("c", make_presence_with_crl_expiry(100))
    assert list(table.iter_members_with_expiring_crl(UnixSeconds(100))) == ["old", "e", "b"]
    table.remove_members(["old", "nobody"])
    table.store_latest_heartbeat("b", make_presence_with_crl_expiry(None))
    assert list(table.iter_members_with_expiring_crl(UnixSeconds(101))) == ["e", "a", "c"]


def make_presence_with_crl_expiry(until: int | None) -> MemberPresence:
    """Return the presence of a member whose CRL expires at `until`."""
    crl_until = None if until is None else UnixSeconds(until)
    return MemberPresence(UnixSeconds(1), "aa", "served", 7, 0, crl_until=crl_until)


def test_own_certificate_known_to_be_missing_is_due_immediately() -> None:
    assert LocalCertificateState().compute_renewal_due_time(fraction=0.5, pulls=False) is None
    assert (
        LocalCertificateState(known=True).compute_renewal_due_time(fraction=0.5, pulls=False) == 0
    )


def test_own_certificate_is_valid_only_between_not_before_and_not_after() -> None:
    begins = UnixSeconds(NOW + 7200)
    own = LocalCertificateState(
        known=True, present=True, not_before=begins, not_after=UnixSeconds(begins + 3600)
    )
    for now, valid in ((NOW, False), (begins, True), (begins + 3600, False)):
        assert own.is_valid(UnixSeconds(now)) is valid
    assert (own.is_not_yet_valid(NOW), own.is_not_yet_valid(begins)) == (True, False)


def test_own_certificate_is_due_for_renewal_later_on_a_member_than_on_the_primary() -> None:
    own = LocalCertificateState(
        known=True, present=True, not_before=UnixSeconds(0), not_after=UnixSeconds(1060)
    )
    alone = own.compute_renewal_due_time(fraction=0.5, pulls=False)
    pulling = own.compute_renewal_due_time(fraction=0.5, pulls=True)
    assert alone == 560
    assert pulling == 610
