"""Tests of the lab itself, since other tests rely on its faults really happening."""

import json
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.lab.host import LabHost
from tests.support.lab.hosts import Lab, lab_skip_reason
from tests.support.lab.link_simulation import LinkQuality
from tests.support.polling import PATIENCE_S, eventually

PORT = 5000
GROUP = "224.0.0.251"
TRAFFIC = (sys.executable, "-m", "tests.system.lab.traffic")
MEGABYTE = 1_000_000
PROCESSES = Path("/proc")
pytestmark = [pytest.mark.faults]


class ReceivedDatagrams:
    """The datagrams that a host received, as (number, latency in milliseconds)."""

    def __init__(self) -> None:
        self.datagrams: list[tuple[int, int]] = []


@contextmanager
def running_traffic_generator(
    host: LabHost, command: str, address: str = ""
) -> Iterator[subprocess.Popen[str]]:
    """Run a traffic command on `host` and wait until it is ready. `address` defaults to its own."""
    arguments = (*TRAFFIC, command, address or host.address, str(PORT))
    with host.background(*arguments) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        yield process


@contextmanager
def collect_datagrams_in_background(
    host: LabHost, address: str = "", *, expected: int
) -> Iterator[ReceivedDatagrams]:
    """Collect datagrams on `host`. On exit, wait for `expected` of them and fill in the result."""
    received = ReceivedDatagrams()
    with running_traffic_generator(host, "collect", address) as process:
        yield received
        out, _ = process.communicate(str(expected), timeout=30)
    received.datagrams = json.loads(out)


def send(host: LabHost, address: str, number: int) -> None:
    """Send datagrams from a host."""
    done = host.execute(*TRAFFIC, "send", address, str(PORT), str(number))
    assert done.returncode == 0, done.stderr


def send_and_collect_datagrams(
    source: LabHost, target: LabHost, number: int = 20, *, expected: int | None = None
) -> list[tuple[int, int]]:
    """Send datagrams from `source` and return those that `target` received.

    Wait for at least `expected` of them, by default all.
    """
    expected = number if expected is None else expected
    with collect_datagrams_in_background(target, expected=expected) as received:
        send(source, target.address, number)
    return received.datagrams


def list_real_machine_interfaces() -> str:
    """Return the network interfaces of the real machine."""
    return subprocess.run(("ip", "-o", "link"), capture_output=True, text=True, check=True).stdout


def test_hosts_reach_each_other_and_have_their_own_host_names(lab: Lab) -> None:
    atlas, birch, _ = lab.hosts
    assert len(send_and_collect_datagrams(atlas, birch)) == 20
    assert len(send_and_collect_datagrams(birch, atlas)) == 20
    assert birch.python("import socket; print(socket.gethostname())") == "birch\n"


def test_tcp_throughput_between_hosts_is_sufficient(lab: Lab) -> None:
    """Bad checksums or a slow switch would make TCP very slow."""
    atlas, birch, _ = lab.hosts
    with running_traffic_generator(birch, "receive-stream") as process:
        done = atlas.execute(*TRAFFIC, "send-stream", birch.address, str(PORT), str(10 * MEGABYTE))
        assert done.returncode == 0, done.stderr
        process.communicate(timeout=PATIENCE_S)
    assert float(done.stdout) > 2 * MEGABYTE


def test_one_way_cut_drops_only_that_direction(lab: Lab) -> None:
    atlas, birch, cedar = lab.hosts
    lab.cut("atlas", "birch", one_way=True)
    assert send_and_collect_datagrams(atlas, birch, expected=0) == []
    assert len(send_and_collect_datagrams(birch, atlas)) == 20
    assert len(send_and_collect_datagrams(atlas, cedar)) == 20
    assert lab.frames("atlas", "birch").dropped >= 20
    lab.restore_all_links()
    assert len(send_and_collect_datagrams(atlas, birch)) == 20


def test_isolating_a_host_does_not_affect_traffic_between_other_hosts(lab: Lab) -> None:
    atlas, birch, cedar = lab.hosts
    lab.isolate_host("birch")
    with (
        collect_datagrams_in_background(atlas, expected=0) as at_atlas,
        collect_datagrams_in_background(cedar, expected=0) as at_cedar,
    ):
        send(birch, atlas.address, 5)
        send(birch, cedar.address, 5)
    assert (at_atlas.datagrams, at_cedar.datagrams) == ([], [])
    assert len(send_and_collect_datagrams(atlas, cedar)) == 20
    lab.restore_link("birch", "atlas")
    assert len(send_and_collect_datagrams(birch, atlas)) == 20


def test_lossy_link_drops_approximately_the_configured_fraction(lab: Lab) -> None:
    atlas, birch, _ = lab.hosts
    lab.set_link_quality("atlas", "birch", LinkQuality(loss=0.3), one_way=True)
    assert 600 <= len(send_and_collect_datagrams(atlas, birch, 1000, expected=600)) <= 800
    assert len(send_and_collect_datagrams(birch, atlas, 1000)) == 1000


def test_link_applies_delay_jitter_and_duplication(lab: Lab) -> None:
    atlas, birch, _ = lab.hosts
    send_and_collect_datagrams(atlas, birch, 1)  # fills the ARP caches
    lab.set_link_quality(
        "atlas", "birch", LinkQuality(delay_ms=80, jitter_ms=40, duplicate=1.0), one_way=True
    )
    received = send_and_collect_datagrams(atlas, birch, 50, expected=100)
    assert len(received) == 100
    assert min(travel_ms for _, travel_ms in received) >= 80
    numbers = [number for number, _ in received]
    assert sorted(numbers) == sorted([*range(50), *range(50)])
    assert numbers != sorted(numbers)


def test_multicast_reaches_every_other_host(lab: Lab) -> None:
    atlas, birch, cedar = lab.hosts
    with (
        collect_datagrams_in_background(birch, GROUP, expected=10) as at_birch,
        collect_datagrams_in_background(cedar, GROUP, expected=10) as at_cedar,
    ):
        send(atlas, GROUP, 10)
    assert len(at_birch.datagrams) == len(at_cedar.datagrams) == 10


def test_no_multicast_link_still_passes_unicast(lab: Lab) -> None:
    atlas, birch, cedar = lab.hosts
    lab.set_link_quality("atlas", "birch", LinkQuality(no_multicast=True))
    with (
        collect_datagrams_in_background(birch, GROUP, expected=0) as at_birch,
        collect_datagrams_in_background(cedar, GROUP, expected=10) as at_cedar,
    ):
        send(atlas, GROUP, 10)
    assert (len(at_birch.datagrams), len(at_cedar.datagrams)) == (0, 10)
    assert len(send_and_collect_datagrams(atlas, birch)) == 20


def test_power_off_kills_processes_without_sending_fin_or_rst(lab: Lab) -> None:
    atlas, birch, _ = lab.hosts
    with (
        running_traffic_generator(birch, "receive-stream") as server,
        running_traffic_generator(atlas, "connect", birch.address) as client,
    ):
        before = lab.frames("birch", "atlas").passed
        birch.power_off()
        assert server.wait(timeout=PATIENCE_S) != 0
        out, _ = client.communicate("", timeout=PATIENCE_S)
    assert json.loads(out) == "silence"
    assert lab.frames("birch", "atlas").passed == before
    birch.power_on()
    assert len(send_and_collect_datagrams(atlas, birch)) == 20


def test_host_init_reaps_orphaned_processes(lab: Lab) -> None:
    """Otherwise, killed node processes would remain as zombies and appear alive."""
    atlas = lab.host("atlas")
    orphan = int(atlas.execute("sh", "-c", "sleep 1000 >&- 2>&- & echo $!").stdout)
    assert count_processes(atlas) == 2
    atlas.signal(orphan, signal.SIGKILL)
    eventually(lambda: count_processes(atlas) == 1)


def count_processes(host: LabHost) -> int:
    """Return the number of processes on a host, including zombies."""
    seen = host.python("import os; print(sum(name.isdigit() for name in os.listdir('/proc')))")
    return int(seen) - 1  # exclude the counting process


def test_lab_adds_no_interface_to_real_machine_and_leaves_no_process() -> None:
    if reason := lab_skip_reason():
        pytest.skip(reason)
    marker, before = secrets.token_hex(8), list_real_machine_interfaces()
    with Lab.open(("elm",)) as lab:
        directory = lab.host("elm").home.parent
        assert list_real_machine_interfaces() == before
        lab.host("elm").python(DAEMON, marker)
        # A process that has just started may still have an empty command line.
        eventually(lambda: count_daemons_with_marker(marker) == 1)
    assert list_real_machine_interfaces() == before
    assert count_daemons_with_marker(marker) == 0
    assert not directory.exists()


def test_killed_test_process_leaves_no_lab_processes_or_files() -> None:
    if reason := lab_skip_reason():
        pytest.skip(reason)
    marker = secrets.token_hex(8)
    arguments = (sys.executable, "-c", VICTIM, marker)
    with subprocess.Popen(
        arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as victim:
        assert victim.stdout is not None
        directory = Path(victim.stdout.readline().strip())
        assert directory.is_dir()
        eventually(lambda: count_daemons_with_marker(marker) == 1)
        victim.kill()
    eventually(lambda: count_daemons_with_marker(marker) == 0)
    eventually(lambda: not directory.exists())


DAEMON = """
import subprocess, sys
words = ("sh", "-c", "sleep 1000; true", f"lab-daemon-{sys.argv[1]}")
quiet = subprocess.DEVNULL
subprocess.Popen(words, stdin=quiet, stdout=quiet, stderr=quiet, start_new_session=True)
"""
VICTIM = f"""
import sys
from tests.support.lab.hosts import Lab
with Lab.open(("elm",)) as lab:
    lab.host("elm").python({DAEMON!r}, sys.argv[1])
    print(lab.host("elm").home.parent, flush=True)
    sys.stdin.read()
"""


def count_daemons_with_marker(marker: str) -> int:
    """Return the number of running processes that `DAEMON` started with this marker."""
    last = f"lab-daemon-{marker}".encode()
    return sum(_read_process_cmdline(path)[-2:] == [last, b""] for path in PROCESSES.glob("[0-9]*"))


def _read_process_cmdline(process: Path) -> list[bytes]:
    try:
        return (process / "cmdline").read_bytes().split(b"\0")
    except OSError:
        return []  # the process has exited
