"""Name resolution for ACME validation, against a name server on loopback."""

import socket
import threading
from collections.abc import Iterator

import dns.message
import dns.rcode
import dns.resolver
import dns.rrset
import pytest

from broker.common.settings.sections import Discovery
from tests.support.polling import PATIENCE_S
from workers.validator.address_rules import ChallengeError
from workers.validator.resolver import NameResolver

NAME = "shop.apps.home.arpa"
REFUSED, SILENT = "refused", "silent"
RESOLVER = NameResolver(("127.0.0.1",), Discovery())


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    """The name server's answer for each record type: a value, `REFUSED` or `SILENT`."""
    table: dict[str, str] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))

        def serve() -> None:
            while (received := sock.recvfrom(4096))[0]:
                response = dns.message.make_response(dns.message.from_wire(received[0]))
                (question,) = response.question
                value = table[question.rdtype.name]
                if value == SILENT:
                    continue
                if value == REFUSED:
                    response.set_rcode(dns.rcode.REFUSED)
                else:
                    record = dns.rrset.from_text(question.name, 1, "IN", question.rdtype, value)
                    response.answer.append(record)
                sock.sendto(response.to_wire(), received[1])

        class ResolverOnTestPort(dns.resolver.Resolver):
            def reset(self) -> None:
                super().reset()
                self.port = sock.getsockname()[1]

        monkeypatch.setattr(dns.resolver, "Resolver", ResolverOnTestPort)
        thread = threading.Thread(target=serve)
        thread.start()
        yield table
        sock.sendto(b"", sock.getsockname())
        thread.join()


@pytest.mark.parametrize(
    ("a", "aaaa", "expected"),
    [
        ("10.0.0.9", "fd00::9", ["10.0.0.9", "fd00::9"]),
        ("10.0.0.9", REFUSED, ["10.0.0.9"]),
        (REFUSED, "fd00::9", ["fd00::9"]),
        pytest.param("10.0.0.9", SILENT, ["10.0.0.9"], marks=pytest.mark.long),
    ],
)
def test_failed_query_for_one_address_family_is_ignored(
    answers: dict[str, str], a: str, aaaa: str, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if aaaa != SILENT:
        monkeypatch.setattr("workers.validator.resolver.SECOND_FAMILY_WAIT_S", PATIENCE_S)
    answers.update(A=a, AAAA=aaaa)
    assert RESOLVER.addresses(NAME) == expected


def test_failure_of_both_queries_is_reported(answers: dict[str, str]) -> None:
    answers.update(A=REFUSED, AAAA=REFUSED)
    with pytest.raises(ChallengeError, match="refused"):
        RESOLVER.addresses(NAME)


def test_strings_of_a_txt_record_are_joined(answers: dict[str, str]) -> None:
    answers["TXT"] = '"first" "second"'
    assert RESOLVER.resolve_txt_records(NAME) == ["firstsecond"]
