"""The steps that the tests and the benchmark of `cert apply` share."""

import json

from tests.support.packaging.debian_package import install_certmesh
from tests.support.polling import eventually
from tests.system.packaging.backend_host import ECHO, fetch_echo
from tests.system.packaging.deployment_site import ROOT_PEM, WAIT_S, Site

FILE = "/root/sites.toml"
APPLY = f"certmesh cert apply {FILE} --yes"
START = f"certmesh up --timeout 3m; certmesh ca export >{ROOT_PEM}"
PORTS = range(4000, 4100)
"""Each guarded site needs an application of its own."""
APPLICATIONS = f"""{ECHO}
import signal
from threading import Thread
for port in {PORTS}:
    Thread(target=ThreadingHTTPServer(("127.0.0.1", port), Echo).serve_forever, args=[60]).start()
signal.pause()
"""


def start_applications(host) -> None:
    host.site.write("/srv/applications.py", APPLICATIONS)
    host.run("systemd-run /usr/bin/python3 /srv/applications.py")
    eventually(lambda: host.run(f"curl -s --noproxy '*' http://127.0.0.1:{PORTS[-1]}"), WAIT_S)


def describe_guarded(number: int) -> dict:
    return {"backend": PORTS[number], "allow": ["anna"]}


def create_mesh(site: Site, package: bytes, *options: str) -> None:
    """Make the packaged node the primary, which needs no approval for its names."""
    install_certmesh(site.host, package)
    init = "certmesh init home --node-name nas --profile just-me --kit /root/kit --yes"
    site.shell(f"{init} {' '.join(options)}; {START}")


def write(host, sites: dict[str, dict], **defaults) -> None:
    tables = {"defaults": defaults} | {f"sites.{label}": keys for label, keys in sites.items()}
    text = "".join(
        f"[{table}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())
        for table, keys in tables.items()
    )
    host.site.write(FILE, text)


def wait_for_page(host, name: str, person: str = "") -> dict:
    """Return what the application saw. A list reaches the check a moment after the primary."""
    return eventually(lambda: fetch_echo(host, name, person and host.present(person)), WAIT_S)


def fetch_status(host, name: str, person: str = "") -> int:
    return host.visit(f"https://{name}", person and host.present(person))[0]
