"""The text of a site for Traefik's file provider. certmesh only prints it."""

from typing import override

from broker.common.proxy import templates
from broker.common.proxy.templates import Site, Template

# Without a certificate, passTLSClientCert leaves the client's own header in place.
# forwardAuth admits on any 2xx, and no middleware can test a header other than X-Forwarded-For. So
# that header is replaced with the answer's, which only the check returns, and then has to be there.
_SITE = """\
http:
  routers:
    $key:
      rule: Host(`$name`)
      middlewares: [$key-clear, $key-certificate, $key-check, $key-proof]
      service: $key
      tls:
        options: $key
$resolver
  middlewares:
    $key-clear:
      headers:
        customRequestHeaders:
          X-Forwarded-Tls-Client-Cert: ""
          $proof_header: "1"
        customResponseHeaders:
          Alt-Svc: clear
    $key-certificate:
      passTLSClientCert:
        pem: true
    $key-check:
      forwardAuth:
        address: http://$check$check_path
        trustForwardHeader: true
        authRequestHeaders: [X-Forwarded-Tls-Client-Cert, $proof_header]
        authResponseHeaders: [Remote-User, X-Forwarded-For]
        authResponseHeadersRegex: '(?i)^($identity)$$'
    $key-proof:
      ipAllowList:
        sourceRange: ["0.0.0.0/0", "::/0"]
        ipStrategy:
          depth: 1
  services:
    $key:
      loadBalancer:
        servers:
          - url: http://$backend
tls:
$certificate
  options:
    $key:
      clientAuth:
        clientAuthType: RequestClientCert
"""
_CERTIFICATE = """\
  certificates:
    - certFile: {0}/fullchain.pem
      keyFile: {0}/key.pem"""


class TraefikTemplate(Template):
    kind = "traefik"
    public_advice = "set certResolver to the resolver that obtains the site's certificate"

    @override
    def render_repair(self, site: Site) -> str:
        return f"# In place of the whole file:\n{self.render(site)}"

    @override
    def _render(self, site: Site) -> str:
        (name,) = site.names
        removed = ("Remote-User", *templates.IDENTITY_HEADERS)
        return self.fill_in(
            _SITE,
            site,
            name=name,
            key=name.replace(".", "-"),
            resolver="" if site.place else "        # certResolver: YOUR-RESOLVER",
            certificate=_CERTIFICATE.format(site.place) if site.place else "",
            identity="|".join(removed).replace("-", "."),
        )
