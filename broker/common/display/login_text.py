"""The commands that set up a laptop for sign-in, and where a person's roles can log in."""

import shlex
from collections.abc import Iterable, Sequence

from broker.common.display.acme_address import get_ca_address
from broker.common.sentences import Command, Sentence
from broker.wire.certificates.acme import ACMEEndpointsView
from broker.wire.people.login import Person, RoleAccess

HOSTS_SHOWN = 6
PORT_IS_OFF = (
    "nobody can sign in through this host, because sign-in uses the ACME port, which is off"
)
PORT_ADVICE = Sentence(
    t"run {Command('certmesh acme enable')}, or {Command('certmesh login disable')}"
)
PORT_CLOSED = Sentence(t"{PORT_IS_OFF}; {PORT_ADVICE}")


def get_ca_url(endpoints: ACMEEndpointsView) -> str:
    return get_ca_address(endpoints).directory_url.removesuffix("/acme/directory")


def list_laptop_commands(endpoints: ACMEEndpointsView, pin: str) -> tuple[str, ...]:
    url = shlex.quote(get_ca_url(endpoints))
    return (
        f"step ca bootstrap --ca-url {url} --fingerprint {pin} --install",
        "step ssh login",
        "step ssh config",
    )


def describe_other_names(person: Person) -> str:
    """Return the names of a person's last sign-in, other than their label."""
    names = {name: f"{name} (unverified)" for name in (person.unverified_email, person.username)}
    names[person.email] = person.email
    return ", ".join(text for name, text in names.items() if name not in {"", person.label})


def describe_access(roles: Sequence[str], access: Iterable[RoleAccess]) -> list[str]:
    """Return `ACCOUNT on HOSTS` for each account that one of the roles can log in to."""
    by_account: dict[str, list[RoleAccess]] = {}
    for entry in access:
        if entry.role in roles:
            by_account.setdefault(entry.account, []).append(entry)
    lines = []
    for account, entries in sorted(by_account.items()):
        hosts = sorted({host for entry in entries for host in entry.hosts})
        more = ""
        if any(entry.total > len(entry.hosts) for entry in entries):
            more = " and more"
        elif len(hosts) > HOSTS_SHOWN:
            more = f" and {len(hosts) - HOSTS_SHOWN} more"
        lines.append(f"{account} on {', '.join(hosts[:HOSTS_SHOWN])}{more}")
    return lines
