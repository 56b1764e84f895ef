"""The firewall rule that lets containers reach the revocation check on a bridge's address."""

from broker.common.host import addresses
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.advertised_addresses import split_host_and_port


def format_advice(address: str) -> Wording:
    """Return what a firewall must allow, or "" unless the check listens on a container bridge.

    The rule names every bridge, because a container on a Compose network also uses the address of
    Docker's default one.
    """
    if not address:
        return ""
    host, port = split_host_and_port(address)
    if not addresses.is_on_internal_bridge(host):
        return ""
    networks = [one for one in addresses.list_internal_networks() if (":" in one) == (":" in host)]
    rule = f"sudo ufw allow from {{}} to {host} port {port} proto tcp"
    if len(networks) == 1:
        command = rule.format(networks[0])
    else:
        command = f"for net in {' '.join(networks)}; do {rule.format('$net')}; done"
    advice = f"a firewall on this host must let its containers reach {address}"
    return Sentence(t"{advice}; with ufw: {Command(command)}")
