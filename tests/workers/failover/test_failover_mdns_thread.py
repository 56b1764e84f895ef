"""Tests for `MDNSThread`, first with a fake backend and then with real mDNS."""

import logging
import secrets
import socket
import threading
from collections.abc import Iterator

import msgspec
import pytest
from zeroconf import IPVersion, ServiceInfo, Zeroconf

from broker.common.clock import boottime_ms
from broker.common.runtime.log_events import EventName
from broker.common.settings.sections import Discovery
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, MDNSAnnouncement
from broker.wire.cluster.mdns_name import build_mdns_service_label
from tests.support.polling import assert_stays_true, eventually
from tests.support.workers.fake_mdns import ANNOUNCEMENT, FakeMDNSBackendFactory
from tests.support.workers.worker_loop_helpers import PIN, get_logged_event_fields
from workers.failover.mdns import ZeroconfBackend
from workers.failover.mdns_thread import CLOSE_TIMEOUT_S, MDNSThread
from workers.shared.mdns import open_zeroconf


def make_announcement_for_term(term: int) -> MDNSAnnouncement:
    """Return `ANNOUNCEMENT` with its term changed to `term`."""
    return msgspec.structs.replace(ANNOUNCEMENT, txt={**ANNOUNCEMENT.txt, "term": str(term)})


@pytest.fixture
def _frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check the backend often. In a node, each iteration of the failover loop causes a check."""
    monkeypatch.setattr("workers.failover.mdns_thread.IDLE_MS_MAX", 50)
    monkeypatch.setattr("workers.failover.mdns_thread.ADDRESS_CHECK_INTERVAL_MS", 50)


@pytest.fixture
def mdns_backend_factory() -> FakeMDNSBackendFactory:
    return FakeMDNSBackendFactory()


@pytest.fixture
def mdns_thread(mdns_backend_factory: FakeMDNSBackendFactory) -> Iterator[MDNSThread]:
    """An `MDNSThread` with a fake backend, whose announcements take a long time to expire."""
    with MDNSThread(mdns_backend_factory.open, lease_ms=60_000, backoff_ms=20) as found:
        yield found


@pytest.fixture(autouse=True)
def _debug_logging(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "certmesh")


def test_set_announcement_publishes_updates_and_withdraws(
    mdns_thread: MDNSThread, mdns_backend_factory: FakeMDNSBackendFactory
) -> None:
    for wanted in (
        ANNOUNCEMENT,
        make_announcement_for_term(4),
        None,
        make_announcement_for_term(5),
    ):
        mdns_thread.set_announcement(wanted, PIN)
        eventually(
            lambda w=wanted: (
                mdns_backend_factory.current_announcement == w and mdns_backend_factory.backends
            )
        )  # type: ignore[misc]  # a default binds it


@pytest.mark.long
def test_announcement_is_withdrawn_if_it_is_not_refreshed_in_time(
    mdns_backend_factory: FakeMDNSBackendFactory,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A primary whose broker is unresponsive must not appear to be alive."""
    now_ms = boottime_ms()
    monkeypatch.setattr("workers.failover.mdns_thread.boottime_ms", lambda: now_ms)
    with MDNSThread(mdns_backend_factory.open, lease_ms=300) as radio:
        radio.set_announcement(ANNOUNCEMENT, PIN)
        eventually(lambda: mdns_backend_factory.current_announcement)

        now_ms += 300
        eventually(lambda: mdns_backend_factory.current_announcement is None)
        eventually(lambda: get_logged_event_fields(caplog, EventName.PRIMARY_WITHDRAWN))
        assert not radio.is_announcing()

        radio.set_announcement(ANNOUNCEMENT, PIN)
        eventually(lambda: mdns_backend_factory.current_announcement)
    assert (
        get_logged_event_fields(caplog, EventName.PRIMARY_WITHDRAWN)[0]["reason"]
        == "the broker is not responding"
    )


@pytest.mark.long
@pytest.mark.usefixtures("_frequent_checks")
def test_stopped_mdns_browser_is_logged_and_restarted(
    mdns_thread: MDNSThread,
    mdns_backend_factory: FakeMDNSBackendFactory,
    caplog: pytest.LogCaptureFixture,
) -> None:
    mdns_thread.set_announcement(ANNOUNCEMENT, PIN)
    eventually(lambda: mdns_backend_factory.current_announcement)

    mdns_backend_factory.backends[0].alive = False

    eventually(
        lambda: (
            len(mdns_backend_factory.backends) == 2
            and mdns_backend_factory.current_announcement == ANNOUNCEMENT
        )
    )
    assert mdns_backend_factory.backends[0].closed
    (line,) = get_logged_event_fields(caplog, EventName.DISCOVERY_FAILED)
    assert "stopped unexpectedly" in line["reason"]
    assert line["retry_in_ms"] == 20
    eventually(lambda: mdns_thread.last_error() == "")
    eventually(lambda: get_logged_event_fields(caplog, EventName.DISCOVERY_RECOVERED))


@pytest.mark.long
@pytest.mark.usefixtures("_frequent_checks")
def test_address_change_reopens_the_backend_without_an_error(
    mdns_thread: MDNSThread,
    mdns_backend_factory: FakeMDNSBackendFactory,
    caplog: pytest.LogCaptureFixture,
) -> None:
    mdns_thread.set_announcement(ANNOUNCEMENT, PIN)
    eventually(lambda: mdns_backend_factory.current_announcement)
    mdns_backend_factory.backends[0].moved = True
    eventually(
        lambda: (
            len(mdns_backend_factory.backends) == 2
            and mdns_backend_factory.current_announcement == ANNOUNCEMENT
        )
    )
    assert mdns_backend_factory.backends[0].closed
    assert not get_logged_event_fields(caplog, EventName.DISCOVERY_FAILED)


@pytest.mark.long
def test_backend_open_failure_is_reported_and_retried_with_backoff(
    mdns_thread: MDNSThread,
    mdns_backend_factory: FakeMDNSBackendFactory,
    caplog: pytest.LogCaptureFixture,
) -> None:
    mdns_backend_factory.failing.add("open")
    mdns_thread.set_announcement(ANNOUNCEMENT, PIN)
    eventually(lambda: len(get_logged_event_fields(caplog, EventName.DISCOVERY_FAILED)) >= 3)
    assert "open failed" in mdns_thread.last_error()
    pauses = [
        line["retry_in_ms"] for line in get_logged_event_fields(caplog, EventName.DISCOVERY_FAILED)
    ]
    assert pauses[:3] == [20, 40, 80]

    mdns_backend_factory.failing.clear()

    eventually(lambda: mdns_backend_factory.current_announcement == ANNOUNCEMENT)
    eventually(lambda: mdns_thread.last_error() == "")


@pytest.mark.long
def test_failed_announcement_is_retried(
    mdns_thread: MDNSThread, mdns_backend_factory: FakeMDNSBackendFactory
) -> None:
    mdns_backend_factory.failing.add("announce")
    mdns_thread.set_announcement(ANNOUNCEMENT, PIN)
    eventually(lambda: len(mdns_backend_factory.backends) >= 2)

    mdns_backend_factory.failing.clear()

    eventually(lambda: mdns_backend_factory.current_announcement == ANNOUNCEMENT)


def test_unparsable_record_does_not_restart_the_backend(
    mdns_thread: MDNSThread, mdns_backend_factory: FakeMDNSBackendFactory
) -> None:
    """One malicious packet must not withdraw the primary's announcement."""
    mdns_thread.set_announcement(ANNOUNCEMENT, PIN)
    eventually(lambda: mdns_backend_factory.current_announcement)

    mdns_backend_factory.report_changes(("rubbish", True), ("good", True))

    eventually(
        lambda: [hint.instance for hint in mdns_thread.get_discovered_services()] == ["good"]
    )
    assert len(mdns_backend_factory.backends) == 1
    assert mdns_thread.last_error() == ""


@pytest.mark.long
def test_removed_service_is_dropped_from_discovered_records(
    mdns_thread: MDNSThread, mdns_backend_factory: FakeMDNSBackendFactory
) -> None:
    mdns_thread.set_announcement(None, PIN)
    mdns_backend_factory.report_changes(("good", True))
    eventually(mdns_thread.get_discovered_services)

    mdns_backend_factory.report_changes(("good", False))

    eventually(lambda: mdns_thread.get_discovered_services() == ())


def test_unused_mdns_thread_starts_no_thread_and_opens_no_backend(
    mdns_backend_factory: FakeMDNSBackendFactory,
) -> None:
    before = set(threading.enumerate())  # threads of earlier tests may still be exiting

    with MDNSThread(mdns_backend_factory.open, lease_ms=1000):
        assert set(threading.enumerate()) <= before
    assert mdns_backend_factory.backends == []


def test_close_withdraws_the_announcement_and_stops_the_thread(
    mdns_thread: MDNSThread,
    mdns_backend_factory: FakeMDNSBackendFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mdns_thread.set_announcement(ANNOUNCEMENT, PIN)
    eventually(lambda: mdns_backend_factory.current_announcement)

    monkeypatch.setattr("workers.failover.mdns_thread.CLOSE_TIMEOUT_S", 30)
    mdns_thread.close()

    assert mdns_backend_factory.backends[0].closed
    assert not mdns_thread._thread.is_alive()
    assert CLOSE_TIMEOUT_S < 1


# Real mDNS, on the loopback interface only.


@pytest.fixture
def discovery_settings() -> Discovery:
    """Discovery settings with a service type that is unique to this test."""
    name = f"_cm{secrets.token_hex(4)}._tcp.local."
    return Discovery(interfaces=("127.0.0.1",), service=name)


@pytest.fixture
def mdns_browser_thread(discovery_settings: Discovery) -> Iterator[MDNSThread]:
    """An mDNS thread that browses as another node would."""
    with make_multicast_mdns_thread(discovery_settings) as radio:
        radio.set_announcement(None, PIN)
        yield radio


def make_multicast_mdns_thread(discovery: Discovery) -> MDNSThread:
    """Return an `MDNSThread` that uses real multicast."""
    return MDNSThread(lambda ring: ZeroconfBackend(discovery, ring), lease_ms=60_000, backoff_ms=50)


@pytest.mark.long
def test_real_mdns_announcement_is_seen_updated_and_withdrawn(
    discovery_settings: Discovery, mdns_browser_thread: MDNSThread
) -> None:
    with make_multicast_mdns_thread(discovery_settings) as announcer:
        announcer.set_announcement(ANNOUNCEMENT, PIN)
        (heard,) = eventually(mdns_browser_thread.get_discovered_services)
        assert heard == DiscoveredMDNSService(
            "certmesh-ca-node-a", ("127.0.0.2",), 7642, "primary", PIN, "3"
        )

        announcer.set_announcement(make_announcement_for_term(4), PIN)
        eventually(
            lambda: [hint.term for hint in mdns_browser_thread.get_discovered_services()] == ["4"]
        )
        assert announcer.get_discovered_services() == ()

    eventually(lambda: mdns_browser_thread.get_discovered_services() == ())


@pytest.mark.long
def test_withdrawing_one_mesh_keeps_another_mesh_on_the_same_host_announced(
    discovery_settings: Discovery, mdns_browser_thread: MDNSThread
) -> None:
    labels = [build_mdns_service_label("nas", mesh) for mesh in ("0a" * 16, "0b" * 16)]
    mine, other = (
        msgspec.structs.replace(ANNOUNCEMENT, instance=label, server=f"{label}.local.")
        for label in labels
    )
    with make_multicast_mdns_thread(discovery_settings) as first:
        first.set_announcement(mine, PIN)
        with make_multicast_mdns_thread(discovery_settings) as second:
            second.set_announcement(other, PIN)
            eventually(
                lambda: (
                    sorted(hint.instance for hint in mdns_browser_thread.get_discovered_services())
                    == labels
                )
            )
        eventually(lambda: len(mdns_browser_thread.get_discovered_services()) == 1)
        assert_stays_true(
            lambda: (
                [hint.instance for hint in mdns_browser_thread.get_discovered_services()]
                == labels[:1]
            ),
            0.5,
        )


@pytest.mark.long
def test_real_mdns_announcement_can_be_withdrawn_and_published_again(
    discovery_settings: Discovery, mdns_browser_thread: MDNSThread
) -> None:
    with make_multicast_mdns_thread(discovery_settings) as announcer:
        announcer.set_announcement(ANNOUNCEMENT, PIN)
        eventually(mdns_browser_thread.get_discovered_services)
        announcer.set_announcement(None, PIN)
        eventually(lambda: mdns_browser_thread.get_discovered_services() == ())

        announcer.set_announcement(ANNOUNCEMENT, PIN)
        eventually(mdns_browser_thread.get_discovered_services)


@pytest.mark.long
@pytest.mark.parametrize("part", ["browser", "engine"])
@pytest.mark.usefixtures("_frequent_checks")
def test_mdns_thread_recovers_when_zeroconf_browser_or_engine_stops(
    discovery_settings: Discovery, part: str
) -> None:
    with (
        make_multicast_mdns_thread(discovery_settings) as radio,
        make_multicast_mdns_thread(discovery_settings) as announcer,
    ):
        radio.set_announcement(None, PIN)
        backend = eventually(lambda: radio._backend)
        assert isinstance(backend, ZeroconfBackend)
        if part == "browser":
            backend.browser.cancel()
        else:
            backend.zeroconf.close()

        announcer.set_announcement(ANNOUNCEMENT, PIN)

        eventually(radio.get_discovered_services)
        assert radio._backend is not backend


@pytest.mark.long
def test_malformed_mdns_packets_do_not_disrupt_discovery(
    discovery_settings: Discovery, mdns_browser_thread: MDNSThread
) -> None:
    """Sends random bytes and malformed TXT records alongside a valid record."""
    service = discovery_settings.service
    hostile = [
        ServiceInfo(
            service,
            f"evil-{number}.{service}",
            port=1,
            parsed_addresses=["127.0.0.66"],
            properties=text,
            server=f"evil-{number}.local.",
        )
        for number, text in enumerate(
            [b"", b"\xff\x00", b"\x05role=\x03\xff\xfe\xfd", b"\x0crole=primary\x00\x00"]
        )
    ]
    with Zeroconf(["127.0.0.1"], ip_version=IPVersion.V4Only) as attacker:
        for info in hostile:
            attacker.register_service(info, cooperating_responders=True)
        send_raw_mdns_packets(b"\x00" * 5, b"\xff" * 300, secrets.token_bytes(900))
        with make_multicast_mdns_thread(discovery_settings) as announcer:
            announcer.set_announcement(ANNOUNCEMENT, PIN)
            eventually(
                lambda: (
                    "certmesh-ca-node-a"
                    in {h.instance for h in mdns_browser_thread.get_discovered_services()}
                )
            )

    claims = {hint.fingerprint for hint in mdns_browser_thread.get_discovered_services()}
    assert claims <= {PIN, ""}
    assert_stays_true(lambda: mdns_browser_thread.last_error() == "", 0.3)


def send_raw_mdns_packets(*packets: bytes) -> None:
    """Send raw datagrams to the mDNS group on loopback."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as raw:
        raw.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
        for packet in packets:
            raw.sendto(packet, ("224.0.0.251", 5353))


def test_only_the_expected_error_on_ipv6_loopback_stays_out_of_the_log(caplog) -> None:
    open_zeroconf(Discovery(interfaces=("127.0.0.1",))).close()
    for address in ("::1", "fe80::1"):
        text = f"Error with socket 9 ({(address, 5353, 0, 0)})): %s"
        logging.getLogger("zeroconf").warning(text, OSError("Network is unreachable"))
    assert ["fe80::1" in text for text in caplog.messages if "socket 9" in text] == [True]
