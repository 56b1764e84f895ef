"""Describe a host's domain, for the command line and the dashboard."""

from broker.wire.hosts.roster import GrantedDomain


def describe_domain(grant: GrantedDomain) -> str:
    taken = f"took {', '.join(grant.names)}; " if grant.names else ""
    return f"{grant.domain} ({taken}{grant.left} left)"
