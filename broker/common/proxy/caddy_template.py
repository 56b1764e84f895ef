"""The text of a Caddy site."""

import re
from textwrap import indent
from typing import override

from broker.common.proxy import templates
from broker.common.proxy.templates import Site, Template
from broker.wire.revocation.checks import VERDICT_HEADER

VERDICT = f"{{http.reverse_proxy.header.{VERDICT_HEADER}}}"
"""The placeholder that a guard has to test."""
# Over HTTP/3, Chrome sends no optional certificate, and Caddy 2.6 fails its own strict SNI.
# `clear` also makes a browser forget an earlier offer, and unlike a deletion, applies to errors.
_NO_HTTP3 = "header Alt-Svc clear"
_SITE = """\
$addresses {
$bind
$tls
$body
}
"""
# Only `route` keeps its order, so that no line of the user's comes before a refusal.
_WRITTEN = """\
route {
	header $status_path $status_header $revision
	header $status_path $client_header "{remote_host} {remote_port}"
	$no_http3
	respond $status_path 204
$access
	request_header -Remote-User
$protection
	handle {
		import $extras
$upstream
	}
}"""
_ACCESS = """\
	@certmesh_refused not remote_ip $networks
	respond @certmesh_refused "$refusal" 403"""
_UPSTREAM = """\
reverse_proxy $backend {
	header_up X-Real-IP {remote_host}
	header_up -Forwarded
	header_up $user
}"""
_CLIENT_AUTH = """ {
		client_auth {
			mode request
		}
	}"""
# In a site of the user's, Caddy sorts the directives. These come before any `handle` that follows
# them, whereas a `route` or a `respond` would come after it.
_GUARD = """\
forward_auth $check {
	uri $check_path
	header_up X-Client-Cert {http.request.tls.client.certificate_der_base64}
	header_up $client_header "{remote_host} {remote_port}"
	header_up $upgrade_header {http.request.header.Upgrade}
	header_up -Cookie
	header_up -Remote_User
	copy_headers Remote-User
$transport
}
@certmesh_unchecked not vars $verdict $admitted
handle @certmesh_unchecked {
	respond "The certificate check did not answer." 502
}"""
# Before 2.11.5, a spare connection for the check can be dialed to the application, and then be used
# for later questions. See https://github.com/caddyserver/caddy/pull/7859.
_NO_KEEPALIVE = "\ttransport http {\n\t\tkeepalive off\n\t}"
# A client could have the copied header dropped, by naming it in `Connection`.
_USER = "Remote-User {http.reverse_proxy.header.Remote-User}"
_REDIRECT = """\
$addresses {
$bind
	redir https://{host}$public_port{uri} 307
}
"""


class CaddyTemplate(Template):
    kind = "caddy"
    public_advice = (
        "Caddy obtains the site's certificate; keep any tls settings that it has for that"
    )

    @override
    def _render(self, site: Site) -> str:
        port = templates.format_port(site.port) if site.is_written else f":{site.port}"
        files = f" {site.place}/fullchain.pem {site.place}/key.pem" if site.place else ""
        text = self.fill_in(
            _SITE,
            site,
            addresses=", ".join(f"https://{name}{port}" for name in site.names),
            bind=_render_bind(site.https),
            tls=f"\ttls{files}{_CLIENT_AUTH if site.check else ''}",
            body=indent(self._render_body(site), "\t"),
        )
        if site.http is not None:
            addresses = ", ".join(f"http://{name}" for name in site.names)
            text += self.fill_in(_REDIRECT, site, addresses=addresses, bind=_render_bind(site.http))
        return text

    @override
    def render_repair(self, site: Site) -> str:
        lines = indent(f"{_NO_HTTP3}\n{self._render_protection(site)}", "\t")
        return f"# In place of the forward_auth block, and above any handle block:\n{lines}\n"

    def _render_body(self, site: Site) -> str:
        protection = self._render_protection(site)
        upstream = self.fill_in(_UPSTREAM, site, user=_USER if site.check else "-Remote-User")
        if not site.is_written:
            return f"{_NO_HTTP3}\n{protection}\n{upstream}"
        refusal = site.describe_refusal("{remote_host}")
        access = self.fill_in(_ACCESS, site, networks=" ".join(site.networks), refusal=refusal)
        return self.fill_in(
            _WRITTEN,
            site,
            extras=site.extras,
            no_http3=_NO_HTTP3,
            access=access if site.networks else "",
            protection=indent(protection, "\t"),
            upstream=indent(upstream, "\t\t"),
        )

    def _render_protection(self, site: Site) -> str:
        transport = "" if site.keeps_connections else _NO_KEEPALIVE
        guard = self.fill_in(_GUARD, site, transport=transport, verdict=VERDICT)
        return f"{_render_identity()}\n{guard if site.check else ''}"


def _render_bind(addresses: tuple[str, ...]) -> str:
    return f"\tbind {' '.join(addresses)}" if addresses else ""


def _render_identity() -> str:
    """Add patterns for the spellings with an underscore, which CGI and WSGI take for the same."""
    names = ("Remote-User", *templates.IDENTITY_HEADERS)
    starts = {name[: dash.start()] for name in names for dash in re.finditer("-", name)}
    removed = (*templates.IDENTITY_HEADERS, *(f"{start}_*" for start in sorted(starts)))
    return "\n".join(f"request_header -{name}" for name in removed)
