"""The lab's user-space Ethernet switch: `python -m tests.support.lab.switch SOCKET_FD SEED HOME`.

It is the init process of a PID namespace that contains all hosts, so the kernel kills them whenever
it exits. When the control socket closes, it removes HOME and exits.
"""

import contextlib
import os
import select
import shutil
import socket
import sys
from pathlib import Path

import msgspec

from broker.common.clock import boottime_ms
from tests.support.lab.machine import BootedHost, BootError
from tests.support.lab.switch_forwarding import SwitchFabric
from tests.support.lab.switch_protocol import (
    PACKET_BYTES_MAX,
    BootHostRequest,
    FrameCountsReply,
    FrameCountsRequest,
    HostBootedReply,
    PowerOffHostRequest,
    RestoreAllLinksRequest,
    SetLinkQualityRequest,
    SwitchFailureReply,
    SwitchReply,
    SwitchRequest,
    SwitchSuccessReply,
    decode_switch_request,
)

FRAME_BYTES_MAX = 2048
BURST = 64
"""The number of frames to read from one host before serving the others."""


class Switch:
    """An event loop over the control socket and the TAP devices of all hosts."""

    def __init__(self, control: socket.socket, seed: int, home: Path) -> None:
        self._control = control
        self._home = home
        self._fabric = SwitchFabric(seed)
        self._machines: dict[str, BootedHost] = {}
        self._hosts_by_fd: dict[int, str] = {}
        self._poller = select.epoll()
        self._poller.register(control, select.EPOLLIN)

    def run(self) -> None:
        """Forward frames and handle control requests until the control socket closes."""
        try:
            while self._run_iteration():
                pass
        finally:
            for host in tuple(self._machines):
                self._power_off_host(host)
            self._poller.close()
            shutil.rmtree(self._home, ignore_errors=True)

    def _run_iteration(self) -> bool:
        wait_ms = self._fabric.wait_ms(boottime_ms())
        # Add 1 ms because the clock truncates to milliseconds and a frame must never be early.
        for ready, _ in self._poller.poll(None if wait_ms is None else (wait_ms + 1) / 1000):
            if ready == self._control.fileno():
                if not self._handle_control_packet():
                    return False
            elif ready in self._hosts_by_fd:
                self._forward_frames(ready)
        for host, frame in self._fabric.pop_due_deliveries(boottime_ms() - 1):
            self._deliver_frame(host, frame)
        return True

    def _forward_frames(self, tap_fd: int) -> None:
        source, now_ms = self._hosts_by_fd[tap_fd], boottime_ms()
        for _ in range(BURST):
            try:
                frame = os.read(tap_fd, FRAME_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                self._unplug_host(tap_fd)  # the host deleted its own interface
                return
            for host, passed in self._fabric.receive_frame(source, frame, now_ms):
                self._deliver_frame(host, passed)

    def _deliver_frame(self, host: str, frame: bytes) -> None:
        # As on real hardware, the frame is lost if the interface is down or its queue is full.
        with contextlib.suppress(OSError):
            os.write(self._machines[host].tap_fd, frame)

    def _handle_control_packet(self) -> bool:
        packet = self._control.recv(PACKET_BYTES_MAX)
        if not packet:
            return False
        try:
            answer = self._handle_request(decode_switch_request(packet))
        except (BootError, OSError, KeyError, msgspec.MsgspecError) as error:
            answer = SwitchFailureReply(f"{type(error).__name__}: {error}")
        with contextlib.suppress(BrokenPipeError):
            self._control.send(msgspec.json.encode(answer))
        return True

    def _handle_request(self, request: SwitchRequest) -> SwitchReply:
        match request:
            case BootHostRequest():
                return HostBootedReply(self._boot_host(request))
            case PowerOffHostRequest():
                self._power_off_host(request.host)
            case SetLinkQualityRequest():
                self._fabric.set_link_quality(request.source, request.target, request.quality)
            case RestoreAllLinksRequest():
                self._fabric.restore_all_links()
            case FrameCountsRequest():
                link = self._fabric.get_or_create_link(request.source, request.target)
                return FrameCountsReply(link.passed, link.dropped)
        return SwitchSuccessReply()

    def _boot_host(self, request: BootHostRequest) -> int:
        if request.host in self._machines:
            raise BootError(f"{request.host} is already running")
        machine = BootedHost.boot(request.host, request.address, self._home / "hosts")
        self._machines[request.host] = machine
        self._hosts_by_fd[machine.tap_fd] = request.host
        self._fabric.attach_host(request.host)
        self._poller.register(machine.tap_fd, select.EPOLLIN)
        return machine.pid

    def _power_off_host(self, host: str) -> None:
        machine = self._machines[host]
        self._unplug_host(machine.tap_fd)
        del self._machines[host]
        machine.power_off()

    def _unplug_host(self, tap_fd: int) -> None:
        host = self._hosts_by_fd.pop(tap_fd, None)
        if host is not None:
            self._poller.unregister(tap_fd)
            self._fabric.detach_host(host)


def main() -> int:
    """Run the switch on an inherited socket."""
    descriptor, seed, home = sys.argv[1:]
    with socket.socket(fileno=int(descriptor)) as control:
        Switch(control, int(seed), Path(home)).run()
    return 0


if __name__ == "__main__":
    sys.exit(main())
