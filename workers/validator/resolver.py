"""Resolve names for validation. Callers connect to the result, which prevents DNS rebinding.

`.local` names use multicast DNS. Other names use the configured name servers, or the system
resolver if there are none.
"""

import socket
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING, Any

import msgspec

from broker.common.settings.sections import Discovery
from broker.wire.certificates.challenges import MDNS_SUFFIX
from broker.wire.hostname import is_ip_address
from workers.validator.address_rules import ChallengeError

if TYPE_CHECKING:
    from dns.resolver import Resolver

MDNS_TIMEOUT_MS = 3_000
DNS_TIMEOUT_S = 4.0
SERVER_TIMEOUT_S = 1.0
"""How long to wait for one name server before asking the next."""
SECOND_FAMILY_WAIT_S = 0.5
"""How long to wait for the other address family once one has given addresses."""
TXT_RECORDS_MAX = 16


class NameResolver(msgspec.Struct, frozen=True):
    """Resolves names for ACME validation.

    Empty `resolvers` means the system resolver, and `discovery` configures mDNS.
    """

    resolvers: tuple[str, ...]
    discovery: Discovery

    def addresses(self, name: str) -> list[str]:
        """Return all addresses of a name, or raise ChallengeError if there are none."""
        if is_ip_address(name):
            return [name]
        if name.endswith(MDNS_SUFFIX):
            return self._resolve_mdns(name)
        if self.resolvers:
            addresses = self._query_both_address_families(name)
        else:
            addresses = _resolve_with_getaddrinfo(name)
        if not addresses:
            raise ChallengeError("dns", f"no A or AAAA record found for {name}")
        return list(dict.fromkeys(addresses))

    def resolve_txt_records(self, name: str) -> list[str]:
        """Return the TXT records of a name, which may be an empty list."""
        records = self._query_dns_records(name, "TXT")[:TXT_RECORDS_MAX]
        return [b"".join(record.strings).decode(errors="replace") for record in records]

    def _query_both_address_families(self, name: str) -> list[str]:
        """Query A and AAAA in parallel. A failed query matters only if the other finds nothing."""
        pool = ThreadPoolExecutor(2)
        queries = [pool.submit(self._query_dns_records, name, kind) for kind in ("A", "AAAA")]
        pool.shutdown(wait=False)
        first = wait(queries, return_when=FIRST_COMPLETED).done
        has_addresses = any(not query.exception() and query.result() for query in first)
        done = wait(queries, SECOND_FAMILY_WAIT_S if has_addresses else None).done
        addresses = [
            record.to_text()
            for query in queries
            if query in done and not query.exception()
            for record in query.result()
        ]
        if not addresses:
            for query in queries:
                query.result()  # raises the query's error
        return addresses

    def _query_dns_records(self, name: str, record_type: str) -> list[Any]:
        import dns.exception  # noqa: PLC0415 (lazy import saves 5 MB)
        import dns.resolver  # noqa: PLC0415 (lazy import)

        try:
            answer = self._create_dns_resolver().resolve(
                f"{name}.", record_type, search=False, lifetime=DNS_TIMEOUT_S
            )
        except dns.resolver.NXDOMAIN, dns.resolver.NoAnswer:
            return []
        except dns.resolver.NoNameservers:
            raise ChallengeError(
                "dns", f"all name servers failed or refused the query for {name}"
            ) from None
        except dns.exception.Timeout:
            raise ChallengeError("dns", f"the DNS query for {name} timed out") from None
        except (dns.exception.DNSException, OSError) as error:
            error_type = type(error).__name__
            raise ChallengeError("dns", f"the DNS query for {name} failed ({error_type})") from None
        return list(answer)

    def _create_dns_resolver(self) -> Resolver:
        from dns.resolver import Resolver  # noqa: PLC0415 (lazy import)

        resolver = Resolver(configure=not self.resolvers)
        resolver.timeout = SERVER_TIMEOUT_S
        if self.resolvers:
            resolver.nameservers = list(self.resolvers)
        return resolver

    def _resolve_mdns(self, name: str) -> list[str]:
        from zeroconf import AddressResolver  # type: ignore[attr-defined]  # noqa: PLC0415

        from workers.shared.mdns import open_zeroconf  # noqa: PLC0415 (lazy import)

        zeroconf = open_zeroconf(self.discovery)
        try:
            query = AddressResolver(f"{name}.")
            if not query.request(zeroconf, MDNS_TIMEOUT_MS):
                raise ChallengeError("dns", f"no mDNS response for {name}")
            return query.parsed_addresses()
        finally:
            zeroconf.close()


def _resolve_with_getaddrinfo(name: str) -> list[str]:
    try:
        entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return [str(entry[4][0]) for entry in entries]
