"""`certmesh guest show` for a non-member certificate holder that renews through ACME."""

from msgspec.structs import replace

from broker.wire.guests import GuestACMEClient
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.guests import PRINTER_VIEW
from tests.support.cli.sample_views import NOW


def test_guest_show_lists_every_client_with_its_address(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    """An unfamiliar client address shows the operator that the guest's key was stolen."""
    mine = GuestACMEClient("192.168.1.20", "Caddy/2.11", NOW)
    other = GuestACMEClient("192.168.1.66", "", NOW, ended=True)
    console.answer("GET", "/v1/guests/proxy", replace(PRINTER_VIEW, clients=(other, mine)))
    output = certmesh("guest", "show", "proxy").out
    assert "Caddy/2.11       192.168.1.20" in output
    assert "- (deactivated)  192.168.1.66" in output


def test_guest_show_and_probe_print_the_guest_as_json(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/guests/printer", PRINTER_VIEW)
    console.answer("POST", "/v1/guests/printer/probes", PRINTER_VIEW)
    for words in (("show", "printer"), ("probe", "printer", "--remove", "tcp://printer:443")):
        assert certmesh("--json", "guest", *words).body["guest"]["label"] == "printer"
