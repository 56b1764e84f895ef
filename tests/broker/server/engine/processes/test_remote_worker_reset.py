"""A connection that is reset while its receive queue is full must not abort the broker."""

import subprocess
import sys

import pytest

# This runs in a child process, because a failed assertion in libzmq would end pytest.
RESET_WITH_FULL_QUEUE = """
import errno
import time
import zmq
from broker.server.engine.processes.logic import remote
from broker.common.runtime import sockets
from broker.common.runtime.zmq_curve_keys import generate_key_pair

context, pair = zmq.Context(), generate_key_pair()
zap = sockets.bind_zap_router(context)
broker = sockets.create_router_for_remote_workers(context, pair, remote.DOMAIN)
worker = sockets.create_remote_dealer(context, pair, pair.public, b"w")
worker.setsockopt(zmq.HEARTBEAT_IVL, 1)  # release 0.3.0 sends PINGs, although less often
worker.setsockopt(zmq.HEARTBEAT_TIMEOUT, 60_000)
sockets.connect_tcp(worker, "127.0.0.1", sockets.bind_tcp(broker, "127.0.0.1", 0))
route, _, *frames = zap.recv_multipart()
reply = remote.build_zap_reply(remote.parse_zap_request(frames), granted=True)
zap.send_multipart([route, b"", *reply])
worker.send(b"hello")
broker.recv_multipart()

for _ in range(3 * sockets.REMOTE_QUEUED_MAX):
    worker.send(b"unread")
    time.sleep(0.001)  # puts PINGs between the requests
# Reading some makes libzmq buffer more of the stream, with its PINGs, and stop again.
for _ in range(sockets.REMOTE_QUEUED_MAX // 2):
    broker.recv_multipart()
time.sleep(0.1)
closed = sockets.open_socket_event_monitor(context, broker, zmq.Event.DISCONNECTED)
worker.close(linger=1000)
time.sleep(0.2)  # the close happens in the I/O thread
try:
    broker.send_multipart([b"w", b"writing to a closed connection resets it"])
except zmq.ZMQError as error:  # a socket that keeps reading may already have seen the close
    assert error.errno == errno.EHOSTUNREACH
# Leave the queue full for as long as any of the connection's timers can run.
closed.poll(sockets.REMOTE_TTL_MS)
assert broker.recv_multipart()[-1] == b"unread"
while broker.poll(200):
    broker.recv_multipart()
broker.disable_monitor()
context.destroy(linger=0)
"""


@pytest.mark.long
def test_reset_with_a_full_queue_does_not_abort() -> None:
    child = subprocess.run(
        [sys.executable, "-c", RESET_WITH_FULL_QUEUE],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert child.returncode == 0, child.stderr
