"""Ready-to-paste configurations for common ACME clients.

Shell snippets first install the root certificate and make the CA's name resolvable. The requested
names are pre-authorized, so no challenge is validated. If a client requires a challenge type, the
configuration selects the one that needs no setup.
"""

import json
import shlex
from collections.abc import Callable, Mapping
from types import MappingProxyType

import msgspec

from broker.runtime.acme_address import CAAddress

CA_BUNDLE_PATH = "/etc/ssl/certmesh-bundle.pem"
CERTBOT_DROP_IN_PATH = "/etc/systemd/system/certbot.service.d/certmesh.conf"
LOCAL_EMAIL = "root@localhost"
PLACEHOLDER_EMAIL = "admin@example.org"
"""Placeholder for forms that require a full email address. No mail is sent to it."""


class ACMEClientSetup(msgspec.Struct, frozen=True):
    """The values needed to configure an ACME client, including its EAB credentials."""

    ca_address: CAAddress
    mesh: str
    names: tuple[str, ...]
    kid: str
    key: str

    @property
    def root_certificate_path(self) -> str:
        """Path of the root certificate on the client's machine."""
        return f"/etc/ssl/certmesh-{self.mesh}.pem"


def render_client_config(client: str, setup: ACMEClientSetup) -> str:
    """Return the configuration snippet for `client`, which must be a key of `CLIENTS`."""
    preamble = () if client in WEB_FORM_CLIENTS else _render_root_install_commands(setup)
    text = "\n".join((*preamble, *CLIENTS[client](setup))) + "\n"
    return text.replace("sudo ", "") if client in ROOT_SHELL_CLIENTS else text


def _render_root_install_commands(setup: ACMEClientSetup) -> list[str]:
    lines = [
        "# install the root certificate of the mesh",
        f"sudo tee {setup.root_certificate_path} >/dev/null <<'END'",
        *setup.ca_address.root.strip().splitlines(),
        "END",
    ]
    if setup.ca_address.name:
        hosts = "; ".join(
            f"echo {address} {setup.ca_address.name}" for address in setup.ca_address.addresses
        )
        lines += [
            "# add the CA's name to /etc/hosts unless it already resolves",
            (
                f"getent hosts {setup.ca_address.name} >/dev/null || ({hosts}) | sudo tee -a "
                "/etc/hosts"
            ),
        ]
    return lines


def _render_caddy_config(setup: ACMEClientSetup) -> list[str]:
    return [
        "# for an existing site, just add the line: import certmesh",
        "sudo tee -a /etc/caddy/Caddyfile >/dev/null <<'END'",
        "(certmesh) {",
        "    tls {",
        "        issuer acme {",
        f"            dir {setup.ca_address.directory_url}",
        f"            trusted_roots {setup.root_certificate_path}",
        f"            eab {setup.kid} {setup.key}",
        "        }",
        "    }",
        "}",
        f"{', '.join(setup.names)} {{",
        "    import certmesh",
        "    reverse_proxy localhost:8080",
        "}",
        "END",
        "sudo systemctl reload caddy",
    ]


def _render_certbot_config(setup: ACMEClientSetup) -> list[str]:
    """Configure certbot and its renewal timer to trust both this CA and the public CAs."""
    environment = f"REQUESTS_CA_BUNDLE={CA_BUNDLE_PATH}"
    return [
        "# make certbot and its timer trust this CA in addition to the public CAs",
        (
            f"cat /etc/ssl/certs/ca-certificates.crt {setup.root_certificate_path} | sudo tee "
            f"{CA_BUNDLE_PATH} "
            ">/dev/null"
        ),
        f"sudo install -d {CERTBOT_DROP_IN_PATH.rpartition('/')[0]}",
        f"echo '[Service]\nEnvironment={environment}' | sudo tee {CERTBOT_DROP_IN_PATH} >/dev/null",
        "sudo systemctl daemon-reload",
        f"sudo {environment} certbot certonly -n --agree-tos --register-unsafely-without-email \\",
        f"  --server {setup.ca_address.directory_url} \\",
        f"  --eab-kid {setup.kid} --eab-hmac-key {setup.key} \\",
        f"  --standalone {_format_domain_options(setup)}",
        "# to renew manually or from cron instead of the timer:",
        f"# sudo {environment} certbot renew",
    ]


def _render_lego_config(setup: ACMEClientSetup) -> list[str]:
    command = (
        f"sudo LEGO_CA_CERTIFICATES={setup.root_certificate_path} lego --path /etc/lego "
        "--accept-tos "
        f"--email {LOCAL_EMAIL} \\"
    )
    options = f"  --server {setup.ca_address.directory_url} --http {_format_domain_options(setup)}"
    return [
        command,
        f"  --eab --kid {setup.kid} --hmac {setup.key} \\",
        f"{options} run",
        "# run daily from cron or a timer:",
        *(f"# {line}" for line in (command, f"{options} renew")),
    ]


def _render_dehydrated_config(setup: ACMEClientSetup) -> list[str]:
    return [
        "sudo install -d /etc/dehydrated /var/lib/dehydrated",
        "sudo tee /etc/dehydrated/config >/dev/null <<'END'",
        f"CA={setup.ca_address.directory_url}",
        f'CURL_OPTS="--cacert {setup.root_certificate_path}"',
        f"EAB_KID={setup.kid}",
        f"EAB_HMAC_KEY={setup.key}",
        "ACCOUNT_KEY_ALGO=prime256v1",
        # Older releases generate an RSA key anyway, and 4096 bits take 30 s on a small board.
        "KEYSIZE=2048",
        "BASEDIR=/var/lib/dehydrated",
        "WELLKNOWN=/var/lib/dehydrated",
        "END",
        f"echo {shlex.quote(' '.join(setup.names))} | sudo tee /etc/dehydrated/domains.txt",
        "sudo dehydrated --register --accept-terms",
        "# run daily from cron or a timer:",
        "sudo dehydrated --cron --domains-txt /etc/dehydrated/domains.txt",
    ]


def _render_acme_sh_config(setup: ACMEClientSetup) -> list[str]:
    server_options = (
        f"--server {setup.ca_address.directory_url} --ca-bundle {setup.root_certificate_path}"
    )
    return [
        f"acme.sh --register-account {server_options} \\",
        f"  --eab-kid {setup.kid} --eab-hmac-key {setup.key}",
        f"acme.sh --issue {server_options} --webroot /tmp {_format_domain_options(setup)}",
    ]


def _render_traefik_config(setup: ACMEClientSetup) -> list[str]:
    return [
        "# if traefik.yml already has resolvers, add the `certmesh:` block to them instead",
        "sudo install -d /etc/traefik",
        "sudo tee -a /etc/traefik/traefik.yml >/dev/null <<'END'",
        "certificatesResolvers:",
        "  certmesh:",
        "    acme:",
        f"      caServer: {setup.ca_address.directory_url}",
        f"      caCertificates: [{setup.root_certificate_path}]",
        "      certificatesDuration: 2160",
        f"      email: {LOCAL_EMAIL}",
        "      storage: /etc/traefik/certmesh.json",
        "      eab:",
        f"        kid: {setup.kid}",
        f"        hmacEncoded: {setup.key}",
        "      tlsChallenge: {}",
        "END",
        "# restart Traefik, then set on each router: tls.certResolver = certmesh",
    ]


def _render_apache_config(setup: ACMEClientSetup) -> list[str]:
    first, *others = setup.names
    return [
        "sudo tee /etc/apache2/conf-available/certmesh.conf >/dev/null <<'END'",
        f"MDCertificateAuthority {setup.ca_address.directory_url}",
        f"MDCACertificateFile {setup.root_certificate_path}",
        f"MDExternalAccountBinding {setup.kid} {setup.key}",
        "MDCertificateAgreement accepted",
        f"MDContactEmail {LOCAL_EMAIL}",
        f"MDomain {' '.join(setup.names)}",
        "# for an existing site, remove its certificate files and keep only: SSLEngine on",
        "<VirtualHost *:443>",
        f"    ServerName {first}",
        *(f"    ServerAlias {name}" for name in others),
        "    SSLEngine on",
        "    DocumentRoot /var/www/html",
        "</VirtualHost>",
        "END",
        "sudo a2enmod ssl md",
        "sudo a2enconf certmesh",
        "sudo systemctl restart apache2",
        "# Apache loads new certificates on reload, so reload it now and every night",
        "echo '30 4 * * * root systemctl reload apache2' | sudo tee /etc/cron.d/certmesh-apache",
        "sleep 10; sudo systemctl reload apache2",
    ]


def _render_uacme_config(setup: ACMEClientSetup) -> list[str]:
    command = f"sudo uacme -y -a {setup.ca_address.directory_url}"
    return [
        *_render_trust_store_commands(setup, "uacme"),
        f"{command} -e {setup.kid}:{setup.key} new",
        "# run this line daily from cron or a timer; it renews the certificate when due",
        f"{command} issue {' '.join(map(shlex.quote, setup.names))}",
    ]


def _render_home_assistant_config(setup: ACMEClientSetup) -> list[str]:
    return [
        "# Paste into Let's Encrypt app (add-on) > Configuration > Edit in YAML. Start the app,",
        "# and add an automation that starts it monthly; it renews the certificate when due.",
        f"# Your DNS server must resolve {setup.ca_address.host}; see: certmesh acme show",
        "domains:",
        *(f"  - {json.dumps(name)}" for name in setup.names),
        f"email: {PLACEHOLDER_EMAIL}",
        "keyfile: privkey.pem",
        "certfile: fullchain.pem",
        "challenge: http",
        "dns: {}",
        f"acme_server: {setup.ca_address.directory_url}",
        "acme_root_ca_cert: |",
        *(f"  {line}" for line in setup.ca_address.root.strip().splitlines()),
        f"eab_kid: {json.dumps(setup.kid)}",
        f"eab_hmac_key: {json.dumps(setup.key)}",
    ]


def _render_trust_store_commands(setup: ACMEClientSetup, client: str) -> list[str]:
    """Return commands that add the root to the system trust store, which some clients require."""
    return [
        f"# {client} uses the system trust store",
        (
            f"sudo cp {setup.root_certificate_path} "
            f"/usr/local/share/ca-certificates/certmesh-{setup.mesh}.crt"
        ),
        "sudo update-ca-certificates",
    ]


def _render_nginx_config(setup: ACMEClientSetup) -> list[str]:
    return [
        "# requires the nginx module ngx_http_acme",
        "sudo tee /etc/nginx/conf.d/certmesh.conf >/dev/null <<'END'",
        "resolver 127.0.0.1;  # a DNS server that resolves the CA's name",
        "acme_issuer certmesh {",
        f"    uri {setup.ca_address.directory_url};",
        f"    ssl_trusted_certificate {setup.root_certificate_path};",
        f"    external_account_key {setup.kid} data:{setup.key};",
        "    state_path /var/cache/nginx/acme-certmesh;",
        "    accept_terms_of_service;",
        "}",
        "acme_shared_zone zone=ngx_acme_shared:1M;",
        "server {",
        "    listen 443 ssl;",
        f"    server_name {' '.join(setup.names)};",
        "    acme_certificate certmesh;",
        "    ssl_certificate $acme_certificate;",
        "    ssl_certificate_key $acme_certificate_key;",
        "    ssl_certificate_cache max=2;",
        "}",
        "END",
        "sudo systemctl reload nginx",
    ]


def _render_proxmox_config(setup: ACMEClientSetup) -> list[str]:
    domains = ";".join(setup.names)
    return [
        *_render_trust_store_commands(setup, "Proxmox VE"),
        f"pvenode acme account register certmesh {LOCAL_EMAIL} \\",
        f"  --directory {setup.ca_address.directory_url} \\",
        f"  --eab-kid {setup.kid} --eab-hmac-key {setup.key}",
        f"pvenode config set --acme {shlex.quote(f'account=certmesh,domains={domains}')}",
        "pvenode acme cert order",
    ]


def _format_domain_options(setup: ACMEClientSetup) -> str:
    return " ".join(f"-d {shlex.quote(name)}" for name in setup.names)


CLIENTS: Mapping[str, Callable[[ACMEClientSetup], list[str]]] = MappingProxyType(
    {
        "caddy": _render_caddy_config,
        "certbot": _render_certbot_config,
        "lego": _render_lego_config,
        "traefik": _render_traefik_config,
        "acme.sh": _render_acme_sh_config,
        "dehydrated": _render_dehydrated_config,
        "nginx": _render_nginx_config,
        "proxmox": _render_proxmox_config,
        "home-assistant": _render_home_assistant_config,
        "apache": _render_apache_config,
        "uacme": _render_uacme_config,
    }
)
"""Ordered by popularity on home networks."""
ROOT_SHELL_CLIENTS = frozenset({"proxmox"})
"""Clients whose shell runs as root and has no sudo."""
WEB_FORM_CLIENTS = frozenset({"home-assistant"})
"""Clients that are configured in a web form instead of a shell."""
