"""Scripted servers and test certificates for the CRL test."""

from workers.renewal.services import site_probe
from workers.renewal.services.site_verdict import UNREACHABLE, VERDICT_HEADER, Response

CLIENTS = ("own", "newest", "always", "none")
VERDICT = f"403 Forbidden\r\n{VERDICT_HEADER}: revoked\r\n"
STATUSES = {
    "enforced": (200, 400, 400, 400),
    "checked": (403, VERDICT, VERDICT, 400),
    "outdated": (200, 200, 400, 400),
    "admits_revoked": (200, 200, 200, 400),
    "public": (200, 200, 200, 200),
    "refuses_valid": (400, 400, 400, 400),
}


class FakeSites:
    """Sites behave as `default`, unless `behaviors` has their address or name."""

    def __init__(self, monkeypatch):
        self.default, self.behaviors, self.connections = "enforced", {}, []
        self.fetches, self.has_newest_crl = 0, True
        monkeypatch.setattr(site_probe, "fetch_response", self._respond)
        monkeypatch.setattr(site_probe, "fetch_clients", self._fetch_clients)
        monkeypatch.setattr(site_probe, "is_serial_revoked", lambda *_: self.has_newest_crl)
        monkeypatch.setattr(site_probe, "RELOAD_PAUSES_S", (0,))

    def _fetch_clients(self, *_):
        self.fetches += 1
        return site_probe.ProbeCertificates(
            {c: c for c in CLIENTS}, dict.fromkeys(CLIENTS, 1), 7, "host.lan"
        )

    def _respond(self, address, name, client):
        self.connections.append((name, client))
        behavior = self.behaviors.get(address) or self.behaviors.get(name, self.default)
        if behavior == "unreachable":
            return Response(UNREACHABLE)
        status = STATUSES[behavior][CLIENTS.index(client or "none")]
        return Response(f"HTTP/1.1 {status}", behavior != "public")
