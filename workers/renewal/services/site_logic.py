"""Judge whether a site refuses revoked clients. No I/O."""

from collections.abc import Callable
from typing import Literal

import msgspec

from broker.wire.console_api import CRLState
from broker.wire.revocation_checks import VERDICT_HEADER

ServiceResponse = str
"""How a service responds to a client certificate: its first bytes, or a constant below."""
REFUSED, SILENT, UNREACHABLE = "refused", "silent", "unreached"
STATUS_LENGTH = 12
"""Length of `HTTP/1.1 200`."""
_OVERLOADED = ("HTTP/1.1 429", "HTTP/1.1 5")


def infer_crl_loaded_by_service(connect: Callable[[str], ServiceResponse]) -> CRLState:
    """Infer which CRL a service has loaded from its responses to test certificates.

    A certificate counts as accepted if it gets the same response as this host's own. The result is
    `silent` if the service stops during the test. That closes the open connection just as a refusal
    does, so a refusal counts only if the service still answers this host and then refuses again.

    Args:
        connect: Returns the response for a certificate: `own` (this host's), `newest` (revoked only
            in the newest CRL), `always` (revoked in every CRL) or `none` (no certificate).
    """
    if (baseline := connect("own")) == REFUSED:
        baseline = connect("own")
    if baseline == UNREACHABLE:
        return "silent"
    if baseline == REFUSED:
        return "shut"
    states: dict[str, CRLState] = {"newest": "newest", "always": "old", "none": "none"}
    for which, state in states.items():
        if (response := connect(which)) == REFUSED:
            if connect("own") in {REFUSED, UNREACHABLE}:
                return "silent"
            response = connect(which)
        if response == UNREACHABLE:
            return "silent"
        if response != baseline:
            return state
    return "open"


class CRLTest(msgspec.Struct, frozen=True):
    """How a service failed the CRL test, or "", and what the earlier tests have shown.

    `readers` are the `name:port` pairs known to check a CRL. `public_ports` checked none while the
    service was healthy. `excused` are the pairs, or whole ports, whose check the operator has
    turned off. Those in `made_public` were then seen to admit any client, and are excused only
    for that.
    """

    fault: str = ""
    readers: tuple[str, ...] = ()
    public_ports: tuple[int, ...] = ()
    excused: tuple[str, ...] = ()
    made_public: frozenset[str] = frozenset()

    def is_excused(self, path: str) -> bool:
        return path in self.excused or path.rpartition(":")[2] in self.excused

    def excuse(self, sites: tuple[str, ...]) -> "CRLTest":
        is_named = CRLTest(excused=sites).is_excused
        return msgspec.structs.replace(
            self,
            readers=tuple(path for path in self.readers if not is_named(path)),
            excused=tuple(sorted({*self.excused, *sites})),
            made_public=frozenset(path for path in self.made_public if not is_named(path)),
        )

    def list_faulty_states(self, path: str) -> set[str]:
        """Return the states, apart from an outdated CRL, in which a site fails the test."""
        if path in self.readers:
            return {"none", "open", "error", "shut"}
        must_check = path in self.made_public or (self.readers and not self.is_excused(path))
        return {"none"} if must_check else set()  # it may be public


def infer_crl_after_reload(
    connect: Callable[[str], ServiceResponse], *, is_reader: bool
) -> CRLState | Literal["checked", "error"]:
    """Like the function above, but from the head of each response, and with two more results.

    `checked` means that the revocation check refuses revoked clients; it has its own test. `error`
    means that they get the same error page as this host, which a site may also do on purpose.
    A plain 403 may come from that check too, unless the site is known to read a CRL.
    """
    revoked, own = connect("always"), connect("own")
    if revoked == UNREACHABLE:
        return "silent"
    if judge_refusal(revoked) == "newest":
        return "checked"
    unused = {"always": revoked, "own": own}

    def get_status(which: str) -> ServiceResponse:
        response = unused.pop(which, None) or connect(which)
        # A rate limit or a failing backend changes the status without regard to the certificate.
        both = own, response
        is_noise = any(one.startswith(_OVERLOADED) for one in both) and all(
            one.startswith(_OVERLOADED) or judge_refusal(one) == "none" for one in both
        )
        return (own if is_noise else response)[:STATUS_LENGTH]

    state = infer_crl_loaded_by_service(get_status)
    if state in {"none", "open"} and own.startswith("HTTP/") and judge_refusal(revoked) == "shut":
        # nginx rejects a certificate with a 400.
        return "shut" if state == "open" and own.startswith("HTTP/1.1 400") else "error"
    is_forbidden = state in {"newest", "old"} and revoked.startswith("HTTP/1.1 403")
    return "checked" if is_forbidden and not is_reader else state


def infer_crl_enforced_by_proxy(connect: Callable[[str], ServiceResponse]) -> CRLState:
    """Infer which CRL a proxy enforces through the revocation check. See the function above.

    The result is `shut` if the proxy fails or refuses without the check's verdict, which proves
    nothing.
    """
    if (state := judge_refusal(connect("newest"))) in {"newest", "silent"}:
        return state
    state = judge_refusal(connect("always"))
    return "old" if state == "newest" else state


def judge_refusal(response: ServiceResponse) -> CRLState:
    """Judge a proxy's answer to a revoked certificate. `newest` means that the check refused it."""
    if response == UNREACHABLE:
        return "silent"
    verdict = f"\r\n{VERDICT_HEADER}: revoked\r\n".lower()
    if response.startswith("HTTP/1.1 403") and verdict in response.lower():
        return "newest"
    is_served = response.startswith(("HTTP/1.1 2", "HTTP/1.1 3"))
    return "none" if is_served or response[9:12] in {"401", "404", "405"} else "shut"
