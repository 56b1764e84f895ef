"""Setups for platforms that have an ACME client built in."""

import json
import re
import shlex
from base64 import b64encode

from broker.display.acme_client_configs import shell
from broker.display.acme_client_configs.params import (
    PLACEHOLDER_EMAIL,
    ACMEClientConfigParams,
)
from broker.wire.hostname import looks_like_ip_address


def render_nginx_proxy_manager(setup: ACMEClientConfigParams) -> list[str]:
    """Configure the certbot in its container, to which it passes `LE_SERVER` as `--server`."""
    directory, ca = "/etc/ssl/certmesh-npm", setup.ca_address
    hosts = [f"{ca.name}:{address}" for address in ca.addresses] if ca.name else []
    return [
        f"sudo install -d {directory}",
        f"cat /etc/ssl/certs/ca-certificates.crt {setup.root_certificate_path} |",
        f"  sudo tee {directory}/bundle.pem >/dev/null",
        f"sudo chmod 644 {directory}/bundle.pem",
        f"sudo install -m 600 /dev/stdin {directory}/cli.ini <<'END'",
        f"eab-kid = {setup.kid}",
        f"eab-hmac-key = {setup.key}",
        "END",
        "cat <<'END'",
        "# Warning: LE_SERVER is undocumented, and sends EVERY certificate of this installation to",
        "# the mesh, so public ones would no longer renew. For those, see",
        "# docs/recipes/nginx-proxy-manager.md.",
        "# Add this to the service in your Compose file, and recreate the container.",
        f"# If it sets PUID, also run: sudo chown PUID {directory}/cli.ini",
        f"# Then request a Let's Encrypt certificate for {', '.join(setup.names)}.",
        "environment:",
        f"  LE_SERVER: {ca.directory_url}",
        f"  REQUESTS_CA_BUNDLE: {directory}/bundle.pem",
        "volumes:",
        f"  - {directory}/bundle.pem:{directory}/bundle.pem:ro",
        f"  - {directory}/cli.ini:/etc/letsencrypt/cli.ini",
        *([f"extra_hosts: {json.dumps(hosts)}"] if hosts else ()),
        "END",
    ]


def render_proxmox(setup: ACMEClientConfigParams) -> list[str]:
    """Register through the API, because `pvenode` has no EAB options.

    The key is in standard base64, which both of Perl's decoders read. Only one reads base64url.
    """
    domains = ";".join(setup.names)
    account = "certmesh-" + re.sub("[^a-z0-9]", "-", setup.names[0])  # a cluster shares accounts
    key = setup.key.replace("-", "+").replace("_", "/") + "=" * (-len(setup.key) % 4)
    return [
        *shell.render_trust_store(setup, "Proxmox VE"),
        f"pvesh create /cluster/acme/account --name {account} --contact {PLACEHOLDER_EMAIL} \\",
        f"  --directory {setup.ca_address.directory_url} \\",
        f"  --eab-kid {setup.kid} --eab-hmac-key {key}",
        f"pvenode config set --acme {shlex.quote(f'account={account},domains={domains}')}",
        "pvenode acme cert order",
    ]


def render_home_assistant(setup: ACMEClientConfigParams) -> list[str]:
    return [
        "# Paste into Let's Encrypt app (add-on) > Configuration > Edit in YAML. Start the app,",
        "# and add an automation that starts it nightly; it renews the certificate when due.",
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
        # The app passes the key to certbot, which also reads "+" for "-".
        f"eab_hmac_key: {json.dumps(re.sub('^-', '+', setup.key))}",
    ]


def render_cert_manager(setup: ACMEClientConfigParams) -> list[str]:
    addresses = [name for name in setup.names if looks_like_ip_address(name)]
    dns_names = [name for name in setup.names if name not in addresses]
    return [
        f"# the cluster's DNS must resolve {setup.ca_address.host}; see: certmesh acme show",
        "kubectl apply -f - <<'END'",
        "apiVersion: v1",
        "kind: Secret",
        "metadata: {name: certmesh-eab}",
        f"stringData: {{key: {json.dumps(setup.key)}}}",
        "---",
        "apiVersion: cert-manager.io/v1",
        "kind: Issuer",
        "metadata: {name: certmesh}",
        "spec:",
        "  acme:",
        f"    server: {setup.ca_address.directory_url}",
        f"    caBundle: {b64encode(setup.ca_address.root.encode()).decode()}",
        "    privateKeySecretRef: {name: certmesh-account}",
        "    externalAccountBinding:",
        f"      keyID: {json.dumps(setup.kid)}",
        "      keySecretRef: {name: certmesh-eab, key: key}",
        *(["    solvers: [{http01: {ingress: {}}}]"] if setup.needs_challenge else ()),
        "---",
        "apiVersion: cert-manager.io/v1",
        "kind: Certificate",
        "metadata: {name: certmesh}",
        "spec:",
        "  secretName: certmesh-tls",
        "  issuerRef: {name: certmesh}",
        *([f"  dnsNames: {json.dumps(dns_names)}"] if dns_names else ()),
        *([f"  ipAddresses: {json.dumps(addresses)}"] if addresses else ()),
        "END",
    ]
