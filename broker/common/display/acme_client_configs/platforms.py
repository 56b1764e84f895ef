"""Setups for platforms that have an ACME client built in."""

import json
import re
import shlex
from base64 import b64encode
from urllib.parse import urlsplit

from broker.common.display.acme_client_configs import shell, stored_certificates
from broker.common.display.acme_client_configs.params import (
    PLACEHOLDER_EMAIL,
    ACMEClientConfigParams,
)
from broker.wire.hostname import looks_like_ip_address


def render_nginx_proxy_manager(setup: ACMEClientConfigParams) -> list[str]:
    """Configure the certbot in its container, to which it passes `LE_SERVER` as `--server`."""
    directory = "/etc/ssl/certmesh-npm"
    ca = setup.ca_address
    hosts = [f"{ca.name}:{address}" for address in ca.addresses] if ca.name else []
    settings = [f"eab-kid = {setup.kid}", f"eab-hmac-key = {setup.key}"]
    script = rf"""
install -d {directory}
{shell.render_bundle(f"{directory}/bundle.pem")}
if [ -e {directory}/cli.ini ] && ! grep -q {setup.kid} {directory}/cli.ini; then
  cat >&2 <<'END'
The key was not changed: Nginx Proxy Manager has one account at this CA, of another device.
If that device still exists, invite it again with these names. Otherwise, delete its certificates
in the web interface, and this directory in the container:
  /etc/letsencrypt/accounts/{urlsplit(ca.directory_url).netloc}
Then delete {directory}/cli.ini and run this setup again.
END
  exit 1
fi
{shell.render_private_file(f"{directory}/cli.ini", settings)}
"""
    return [
        *shell.render_root_script(script),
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
    A cluster shares its accounts. A node has one certificate, and replacing it needs `--force`.
    """
    key = setup.key.replace("-", "+").replace("_", "/") + "=" * (-len(setup.key) % 4)
    script = rf"""
{shell.render_trust_store(setup, "Proxmox VE")}
{stored_certificates.render_functions(setup)}
{stored_certificates.HAS_NAMES_FUNCTION}
account=certmesh-{setup.kid} certificate=/etc/pve/local/pveproxy-ssl.pem
names={shlex.quote(" ".join(setup.names))}
config=$(pvenode config get)
before=$(echo "$config" | sed -n 's/^acme: //p')
# the web interface puts each name in a setting of its own, which must not be repeated
separate=$(echo "$config" | sed -nE 's/^acmedomain[0-9]+: (.*domain=)?([^,]*).*/\2/p')
listed=$(echo "$before" | sed -nE 's/.*domains=([^,]*).*/\1/p' | tr ';' ' ')
obstacle=
for name in $listed $separate; do
  echo "$names" | tr ' ' '\n' | grep -qixF "$name" || obstacle="orders a certificate for $name"
done
[ -z "$listed$separate" ] || echo "$before" | grep -q account=certmesh- ||
  obstacle="orders its certificate with another ACME account"
[ ! -e $certificate ] || openssl verify -no_check_time -trusted {setup.root_certificate_path} \
  -untrusted $certificate $certificate >/dev/null 2>&1 ||
  obstacle="has a certificate from another CA"
if [ -n "$obstacle" ]; then
  settings=$(echo "$config" | grep -oE '^acme(domain[0-9]+)?' | paste -sd, -)
  echo "The node's settings were not changed, because it $obstacle."
  echo "To replace that, run these commands and then this setup again:"
  files=$(ls /etc/pve/local/config /etc/pve/local/pveproxy-ssl.* 2>/dev/null | paste -sd ' ' -)
  echo "  cp $files \$(mktemp -d ~/before-certmesh.XXXX)"
  [ -z "$settings" ] || echo "  pvenode config set --delete $settings"
  [ ! -e $certificate ] || echo "  pvenode cert delete"
  exit 1
fi >&2
pvenode acme account info $account >/dev/null 2>&1 ||
  pvesh create /cluster/acme/account --name $account --contact {PLACEHOLDER_EMAIL} \
    --directory {setup.ca_address.directory_url} \
    --eab-kid {setup.kid} --eab-hmac-key {key}
domains=$(echo "$names" | tr ' ' '\n' | grep -vixF "$separate" | paste -sd ';' -)
setting="account=$account${{domains:+,domains=$domains}}"
if [ "$before" = "$setting" ] && [ -e $certificate ] && ! is_dead $certificate &&
  has_names {shlex.join(setup.names)}; then
  echo "$certificate is valid, and has these names"
  exit 0
fi
pvenode config set --acme "$setting"
pvenode acme cert order --force || {{
  if [ -n "$before" ]; then pvenode config set --acme "$before"
  else pvenode config set --delete acme; fi
  echo "The order failed, so the node's setting was put back." >&2
  exit 1
}}
"""
    return shell.render_root_script(script)


def render_home_assistant(setup: ACMEClientConfigParams) -> list[str]:
    return [
        "# Paste into Let's Encrypt app (add-on) > Configuration > Edit in YAML. Start the app,",
        "# and add an automation that starts it nightly; it renews the certificate when due.",
        "# The app has one CA, so this ends the renewal of any certificate that it has now.",
        "# If it had another key for this CA, reinstall it first, or it keeps the dead account.",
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
        *_render_cert_manager_check(setup).splitlines(),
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


def _render_cert_manager_check(setup: ACMEClientConfigParams) -> str:
    """Refuse another key's resources, whose account and certificate cert-manager would keep."""
    resources = (
        "issuer/certmesh",
        "certificate/certmesh",
        "secret/certmesh-account",
        "secret/certmesh-tls",
    )
    return rf"""existing=$(kubectl get --ignore-not-found -o name \
  {" ".join(resources)})
kid=$(kubectl get --ignore-not-found issuer/certmesh \
  -o 'jsonpath={{.spec.acme.externalAccountBinding.keyID}}')
if [ -n "$existing" ] && [ "$kid" != {setup.kid} ]; then
  echo "Nothing was changed: this namespace has resources of another device or CA." >&2
  echo "Use another namespace. Or, if they no longer work, delete them and run this again:" >&2
  echo "  kubectl delete" $existing >&2
  exit 1
fi"""
