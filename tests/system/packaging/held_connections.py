"""Hold WebSockets from the laptop to a guarded site while something happens on its host."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import mkdtemp

from tests.support.polling import eventually
from tests.system.packaging.deployment_site import WAIT_S
from tests.system.packaging.proxy_host import ADDRESS

CLIENT = """
import contextlib, os, socket, ssl, sys, time
directory, address, name, *people = sys.argv[1:]
streams = {}
for person in people:
    context = ssl.create_default_context(cafile=f"{directory}/../root.pem")
    context.load_cert_chain(f"{directory}/../{person}.pem")
    plain = socket.create_connection((address, 443), 60)
    streams[person] = stream = context.wrap_socket(plain, server_hostname=name)
    stream.sendall(f"GET / HTTP/1.1\\r\\nHost: {name}\\r\\nUpgrade: websocket\\r\\n"
                   "Connection: Upgrade\\r\\n\\r\\n".encode())
    assert b" 101 " in stream.recv(4096)
open(f"{directory}/open", "w").close()
while not os.path.exists(f"{directory}/done"):
    time.sleep(0.01)
for person, stream in streams.items():
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        stream.sendall(b"ping\\n")
        if stream.recv(4096) == b"ping\\n":
            print(person)
"""


def hold_across(host, name, people, action):
    """Return the people whose WebSocket still echoes as soon as `action` has returned."""
    for person in people:
        eventually(
            lambda person=person: host.visit(f"https://{name}", host.present(person))[0] == 200,
            WAIT_S,
        )
    directory = Path(mkdtemp(dir=host.root.parent))
    arguments = (sys.executable, "-c", CLIENT, str(directory), ADDRESS, name, *people)
    with ThreadPoolExecutor() as pool:
        client = pool.submit(host.lan.run_on_laptop, 'exec "$@"', *arguments)
        try:
            eventually(lambda: client.done() or (directory / "open").exists(), WAIT_S)
            action()
        finally:
            (directory / "done").touch()
        done = client.result()
    assert done.returncode == 0, done.stderr
    return done.stdout.split()
