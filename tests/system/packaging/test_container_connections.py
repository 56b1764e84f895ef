"""A leaver's WebSocket through a proxy in a container."""

import pytest
import yaml  # comes with schemathesis

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.system.packaging import test_backend_containers as containers
from tests.system.packaging.held_connections import hold_across
from tests.system.packaging.test_site_connections import inspect

pytestmark = [*needs_debian_host, pytest.mark.long]

host = containers.host
APPLICATION = """#!/bin/sh
while read -r name value && [ -n "$value" ]; do
    [ "$name" != Upgrade: ] || is_upgrade=yes
done
if [ -n "$is_upgrade" ]; then
    printf 'HTTP/1.1 101 OK\\r\\nUpgrade: websocket\\r\\nConnection: Upgrade\\r\\n\\r\\n'
    exec cat
fi
printf 'HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\nConnection: close\\r\\n\\r\\n'
"""


@pytest.mark.parametrize("proxy", containers.PROXIES)
def test_leavers_websocket_is_closed(host, proxy):
    label = containers.APPLICATIONS[proxy][0]
    stayer, leaver = people = f"anna-{proxy}", f"ben-{proxy}"
    for person in people:
        host.make_phone(person)
    add = f"certmesh cert add {label} --container proxy --backend {label}:4000 --yes"
    add += f" --allow {stayer} --allow {leaver}"
    containers.start_project(host, proxy)
    try:
        *mount, include = host.run(add, Exit.ATTENTION).stdout.splitlines()
        containers.start_project(host, proxy, include, yaml.safe_load("\n".join(mount))["volumes"])
        host.site.write("/srv/echo", APPLICATION)
        containers.compose(host, proxy, f"cp /srv/echo {label}:/tmp/echo")
        containers.compose(host, proxy, f"exec -d {label} nc -ll -p 4000 -e sh /tmp/echo")
        host.run(add)

        def remove():
            host.run(f"certmesh person revoke {leaver} --yes")

        assert hold_across(host, f"{label}.local", people, remove) == [stayer]
        assert inspect(host) == [label]
        host.run(f"certmesh cert remove {label} --yes")
    finally:
        containers.compose(host, proxy, "down")
