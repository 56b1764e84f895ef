"""Announce an arbitrary certmesh mDNS service from a lab host.

Arguments: local address, instance name, announced address, announced port, and TXT records as
KEY=VALUE. Prints `ready` once the service is registered, and unregisters it when standard input
closes. The values are not validated.
"""

import sys

from zeroconf import IPVersion, ServiceInfo, Zeroconf

from broker.common.settings.sections import Discovery


def main() -> int:
    """Announce the service given on the command line."""
    own, instance, address, port, *pairs = sys.argv[1:]
    service = Discovery().service
    info = ServiceInfo(
        service,
        f"{instance}.{service}",
        port=int(port),
        parsed_addresses=[address],
        properties=dict(pair.split("=", 1) for pair in pairs),
        server=f"{instance}.local.",
    )
    # An explicit interface list works only with V4Only.
    zeroconf = Zeroconf(interfaces=[own], ip_version=IPVersion.V4Only)
    try:
        # Skip the name conflict check, as an attacker would.
        zeroconf.register_service(info, cooperating_responders=True)
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        sys.stdin.read()
    finally:
        zeroconf.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
