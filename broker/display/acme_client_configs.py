"""Ready-to-paste configurations for common ACME clients.

Shell snippets first install the root certificate and make the CA's name resolvable. Granted names
need no challenge, so if a client requires a challenge type, the configuration selects the one that
needs no setup. An EAB key can start with a hyphen, which some clients would take for an option.

A setup runs on a machine that is in use, and runs again whenever the device gains a name. It must
keep the user's configuration, including edits to the sites that an earlier run created.
"""

import json
import re
import shlex
from base64 import b64encode
from collections.abc import Callable, Mapping
from types import MappingProxyType
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from broker.display.acme_address import CAAddress, get_ca_address
from broker.wire.acme import GuestEABCredentials
from broker.wire.challenges import WILDCARD_PREFIX
from broker.wire.hostname import looks_like_ip_address

CA_BUNDLE_PATH = "/etc/ssl/certmesh-bundle.pem"
CERTBOT_UNITS = ("certbot", "certbot-renew", "snap.certbot.renew")
"""The service that renews certificates: on Debian, on Fedora and Arch, and in the snap."""
NGINX_MODULE = "ngx_http_acme"
PLACEHOLDER_LABEL = "NAME"
LOCAL_EMAIL = "root@localhost"
PLACEHOLDER_EMAIL = "admin@example.org"
"""Placeholder for forms that require a full email address. No mail is sent to it."""

UNDO_FUNCTIONS = r"""# if a step fails, put back every file that was changed
saved=$(mktemp -d); : >"$saved/undo"
on_failure() { echo "$1" | cat - "$saved/undo" >"$saved/next"; mv "$saved/next" "$saved/undo"; }
keep() {
  [ -e "$1" ] || { on_failure "rm -f '$1'"; return; }
  copy=$(mktemp -p "$saved"); cat "$1" >"$copy"; on_failure "cat '$copy' >'$1'"
}
finish() { trap - EXIT; rm -r "$saved"; }
trap 'sh "$saved/undo" || :; rm -r "$saved"; advise >&2; exit 1' EXIT"""
"""Shell functions for a script that defines `advise`, and calls `keep` before it changes a file."""


class ACMEClientConfigParams(msgspec.Struct, frozen=True):
    """The CA address, names and external account binding key for an ACME client's configuration."""

    ca_address: CAAddress
    mesh: str
    names: tuple[str, ...]
    kid: str
    key: str
    needs_challenge: bool = False
    label: str = "device"

    @property
    def root_certificate_path(self) -> str:
        """Path of the root certificate on the client's machine."""
        return f"/etc/ssl/certmesh-{self.mesh}.pem"


def build_params(invitation: GuestEABCredentials) -> ACMEClientConfigParams:
    """Return the ACME client setup for a guest's external account binding credentials.

    If the guest has only a domain and no names, a placeholder name in that domain is used.
    """
    placeholders = tuple(
        domain if looks_like_ip_address(domain) else f"{PLACEHOLDER_LABEL}.{domain}"
        for domain in invitation.below[:1]
    )
    return ACMEClientConfigParams(
        get_ca_address(invitation.door),
        invitation.door.mesh,
        invitation.names or placeholders,
        invitation.kid,
        invitation.key,
        needs_challenge=bool(invitation.below),
        label=invitation.label,
    )


def list_unorderable_names(client: str, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the wildcards and IP addresses among `names` that `client` cannot order."""
    return tuple(
        name
        for name in names
        if (client in CLIENTS_WITHOUT_WILDCARDS and name.startswith(WILDCARD_PREFIX))
        or (client in CLIENTS_WITHOUT_ADDRESSES and looks_like_ip_address(name))
    )


def render_client_config(client: str, setup: ACMEClientConfigParams) -> str:
    """Return the configuration snippet for `client`, which must be a key of `CLIENTS`."""
    unsupported = list_unorderable_names(client, setup.names)
    lines = [f"# {client} cannot order {', '.join(unsupported)}"] if unsupported else []
    setup = replace(setup, names=tuple(name for name in setup.names if name not in unsupported))
    if setup.names:
        if client not in CLIENTS_WITH_EMBEDDED_ROOT:
            lines += _render_root_install_commands(setup)
        if client not in CLIENTS_WITHOUT_HOSTS_FILE:
            lines += _render_hosts_file_commands(setup.ca_address)
        lines += CLIENTS[client](setup)
    text = "\n".join(lines) + "\n"
    return text.replace("sudo ", "") if client in ROOT_SHELL_CLIENTS else text


def render_client_file(client: str, setup: ACMEClientConfigParams) -> str:
    """Return an ACME client's configuration as the contents of a file or shell script.

    A script is run as root, so that sudo does not log the key.
    """
    text = render_client_config(client, setup)
    if client in NON_SHELL_CLIENTS:
        return text
    if client not in USER_SHELL_CLIENTS:
        text = re.sub(r"^(?!#)(.*?)\bsudo ", r"\1", text, flags=re.MULTILINE)
    return f"#!/bin/sh\nset -e\n{text}"


def _render_root_install_commands(setup: ACMEClientConfigParams) -> list[str]:
    return [
        "# install the root certificate of the mesh",
        f"sudo tee {setup.root_certificate_path} >/dev/null <<'END'",
        *setup.ca_address.root.strip().splitlines(),
        "END",
        f"sudo chmod 644 {setup.root_certificate_path}",
    ]


def _render_hosts_file_commands(ca: CAAddress) -> list[str]:
    if not ca.name:
        return []
    hosts = "; ".join(f"echo {address} {ca.name}" for address in ca.addresses)
    return [
        "# add the CA's name to /etc/hosts unless it already resolves",
        "# (a standby that is added later needs a line too; for DNS records: certmesh acme show)",
        f"getent hosts {ca.name} >/dev/null || ({hosts}) | sudo tee -a /etc/hosts",
    ]


def _render_root_script(script: str) -> list[str]:
    """Run `script` in a shell of its own, so that a failure does not close the user's."""
    return ["sudo sh -eu <<'SETUP'", *script.strip().splitlines(), "SETUP"]


def _render_caddy_config(setup: ACMEClientConfigParams) -> list[str]:
    """Add a site for each name that Caddy does not serve yet.

    The reload decides whether the result loads: only the service has Caddy's user and environment.
    Caddy finds its account by CA and email address, and lends an address to issuers that have none,
    including the public ones. A second device therefore cannot safely get an account of its own.
    """
    url, directory = setup.ca_address.directory_url, f"/etc/caddy/certmesh-{setup.mesh}"
    account = re.sub("[:/]", "-", url.removeprefix("https://"))
    tls = f"""tls {{
    issuer acme {{
        dir {url}
        trusted_roots {setup.root_certificate_path}
        eab {setup.kid} {setup.key}
    }}
}}"""
    name_options = " ".join(f"--name {shlex.quote(name)}" for name in setup.names)
    script = rf"""
main=/etc/caddy/Caddyfile dir={directory} kid={setup.kid}
tls='{tls}'
set -- {shlex.join(setup.names)}
config=$(caddy adapt --adapter caddyfile --config $main 2>/dev/null) || config=
# print the rest of each JSON member with this key on a line of its own
members() {{ printf %s "$config" | awk -F "\"$1\":" '{{ for (i = 2; i <= NF; i++) print $i }}'; }}
if members ca | grep -F '"{url}"' | grep key_id | grep -qv $kid; then
  cat >&2 <<'END'
Nothing was changed: Caddy has one account at this CA, and it belongs to another device.
Find that DEVICE with `certmesh device list`, and give it the names. On the CA:
  certmesh device revoke {setup.label}
  certmesh device invite DEVICE {name_options} --for caddy
If DEVICE was revoked, instead delete Caddy's account, which is usually
/var/lib/caddy/.local/share/caddy/acme/{account},
replace the eab line under /etc/caddy with the following one, and run this setup again:
  eab {setup.kid} {setup.key}
END
  exit 1
fi
port=$(members https_port | grep -o '^[0-9]*') || port=443
{UNDO_FUNCTIONS}
advise() {{
  echo "Caddy did not load the change, so it was undone. See: systemctl status caddy"
  [ "$(grep -c '^(certmesh)' $main)" -lt 2 ] ||
    echo "$main has (certmesh) twice. Delete the second one, and any repeated site."
  printf 'Run this setup again, or add this to the site of each name:\n%s\n' "$tls"
}}
# a new file gets the owner and mode of the Caddyfile
write() {{ keep "$1"; [ -e "$1" ] || cp -p $main "$1"; cat >"$1"; }}
[ -d $dir ] || {{ install -d -m 755 $dir; on_failure "rmdir $dir"; }}
printf '%s\n' "$tls" | write $dir/tls
unfinished=
for name; do
  if members listen | grep "^[^]]*:$port\"" | grep -o '"host":[^]]*' | grep -qiF "\"$name\""; then
    members subjects | grep $kid | cut -d] -f1 | grep -qiF "\"$name\"" ||
      unfinished="$unfinished $name"
    continue
  fi
  site=$dir/$(echo "$name" | tr '*:' __).caddy
  case $name in *:*) name="[$name]" ;; esac
  [ -e "$site" ] || write "$site" <<END
$name {{
    import $dir/tls
    reverse_proxy localhost:8080
}}
END
  echo "the site $name is in $site"
  grep -q "^[[:space:]]*import $dir/\*" $main ||
    {{ keep $main; printf '\nimport %s\n' "$dir/*.caddy" >>$main; }}
done
systemctl reload caddy
finish
[ -z "$unfinished" ] || {{
  echo "Caddy already has a site for$unfinished, which was left as it is."
  echo "Put this line in it, in place of any tls directive, and reload Caddy:"
  echo "    import $dir/tls"
  exit 1
}} >&2
"""
    return [
        f"# add a site for each new name in {directory}, and import them in the Caddyfile",
        *_render_root_script(script),
    ]


def _render_certbot_config(setup: ACMEClientConfigParams) -> list[str]:
    """Configure certbot and its renewal timer to trust both this CA and the public CAs."""
    environment = f"REQUESTS_CA_BUNDLE={CA_BUNDLE_PATH}"
    return [
        "# make certbot and its timer trust this CA in addition to the public CAs",
        (
            f"cat /etc/ssl/certs/ca-certificates.crt {setup.root_certificate_path} | sudo tee "
            f"{CA_BUNDLE_PATH} "
            ">/dev/null"
        ),
        f"sudo chmod 644 {CA_BUNDLE_PATH}",
        f"for unit in {' '.join(CERTBOT_UNITS)}; do",
        "  sudo install -d /etc/systemd/system/$unit.service.d",
        f"  printf '[Service]\\nEnvironment={environment}\\n' |",
        "    sudo tee /etc/systemd/system/$unit.service.d/certmesh.conf >/dev/null",
        "done",
        "sudo systemctl daemon-reload",
        *_render_root_script(_render_certbot_order(setup)),
        "# to renew manually or from cron instead of the timer:",
        f"# sudo {environment} certbot renew",
    ]


def _render_certbot_order(setup: ACMEClientConfigParams) -> str:
    """Order with this device's account, although certbot registers only one for each CA."""
    url = setup.ca_address.directory_url
    parts = urlsplit(url)
    return rf"""
export REQUESTS_CA_BUNDLE={CA_BUNDLE_PATH}
run() {{
  certbot "$@" -n --agree-tos --register-unsafely-without-email \
    --server {url} \
    --eab-kid {setup.kid} --eab-hmac-key={setup.key}
}}
home=/etc/letsencrypt accounts={shlex.quote(f"accounts/{parts.netloc}{parts.path}")}
# each device needs its own account; this file has the ID
id=$home/certmesh-{setup.kid}.account
if [ ! -s $id ] && [ -n "$(ls "$home/$accounts" 2>/dev/null)" ]; then
  new=$(mktemp -d)
  run register --config-dir "$new"
  cp -a "$new/$accounts/." "$home/$accounts"
  ls "$new/$accounts" >$id
  rm -r "$new"
fi
account=
[ ! -s $id ] || account="--account $(cat $id)"
# add new names to an earlier certificate, unless that is from another CA
expand=--expand
for name in {shlex.join(name.removeprefix(WILDCARD_PREFIX) for name in setup.names)}; do
  file=$home/renewal/$name.conf
  [ ! -e "$file" ] || grep -qF {shlex.quote(url)} "$file" || expand=
done
status=0
run certonly $account $expand --standalone {_format_domain_options(setup)} || status=$?
[ -s $id ] || [ ! -d "$home/$accounts" ] || ls "$home/$accounts" >$id
exit $status
"""


def _render_nginx_proxy_manager_config(setup: ACMEClientConfigParams) -> list[str]:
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


def _render_lego_config(setup: ACMEClientConfigParams) -> list[str]:
    """Give each device its own email address, by which lego finds the account.

    If the CA requires EAB, lego needs `--eab` even to renew, but reads the key only to register.
    """
    command = (
        f"sudo LEGO_CA_CERTIFICATES={setup.root_certificate_path} lego --path /etc/lego "
        f"--accept-tos --email certmesh-{setup.kid}@localhost"
    )
    options = f"--server {setup.ca_address.directory_url} --http {_format_domain_options(setup)}"
    return [
        f"{command} \\",
        f"  --eab --kid {setup.kid} --hmac {setup.key} \\",
        f"  {options} run",
        "# run daily from cron or a timer, in place of an earlier line for this device:",
        f"# {command} --eab {options} renew",
    ]


def _render_dehydrated_config(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate configuration, because one configuration has one CA and one account."""
    name = f"certmesh-{setup.mesh}-{setup.label}"
    directory, state = f"/etc/dehydrated/{name}", f"/var/lib/dehydrated/{name}"
    command = f"sudo dehydrated --config {directory}/config"
    return [
        f"sudo install -d {directory}/conf.d {state}",
        f"# this file is rewritten each time; put your own settings in {directory}/conf.d/*.sh",
        f"sudo install -m 600 /dev/stdin {directory}/config <<'END'",
        f"CA={setup.ca_address.directory_url}",
        f'CURL_OPTS="--cacert {setup.root_certificate_path}"',
        f"EAB_KID={setup.kid}",
        f"EAB_HMAC_KEY={setup.key}",
        "ACCOUNT_KEY_ALGO=prime256v1",
        # Older releases generate an RSA key anyway, and 4096 bits take 30 s on a small board.
        "KEYSIZE=2048",
        f"BASEDIR={state}",
        f"WELLKNOWN={state}",
        f"ACCOUNTDIR={state}/accounts-{setup.kid}",
        f"CONFIG_D={directory}/conf.d",
        f"DOMAINS_TXT={directory}/domains.txt",
        "END",
        f"echo {shlex.quote(' '.join(setup.names))} | sudo tee {directory}/domains.txt",
        f"{command} --register --accept-terms",
        f"# run daily from cron or a timer; the certificate is in {state}/certs",
        f"{command} --cron",
    ]


def _render_acme_sh_config(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate configuration, because acme.sh applies `--ca-bundle` to all CAs in one."""
    usual = f"$HOME/.acme.sh-certmesh-{setup.mesh}"
    home = '--config-home "$certmesh_home"'
    server = f"--server {setup.ca_address.directory_url} --ca-bundle {setup.root_certificate_path}"
    challenge = "--standalone" if setup.needs_challenge else "--webroot /tmp"
    return [
        "# a separate configuration keeps this root away from the other CAs of acme.sh",
        f'certmesh_home="{usual}"',
        "# a configuration has one account, so a second device needs another",
        f'if grep -rhs ^CA_EAB_KEY_ID "$certmesh_home/ca" | grep -qv {setup.kid}; then',
        f'  certmesh_home="{usual}-{setup.kid}"',
        "fi",
        f"acme.sh --register-account {home} \\",
        f"  {server} \\",
        f"  --eab-kid {setup.kid} --eab-hmac-key {setup.key}",
        f"acme.sh --issue {home} \\",
        f"  {server} \\",
        # acme.sh exits with 2 if it already has the certificate.
        f"  {challenge} {_format_domain_options(setup)} || [ $? = 2 ]",
        "echo 'the usual cron job skips this configuration, so also run this daily:'",
        "echo \"acme.sh --cron --config-home '$certmesh_home'\"",
    ]


def _render_traefik_config(setup: ACMEClientConfigParams) -> list[str]:
    """Append to Traefik's static configuration, which cannot include another file."""
    script = rf"""
resolver='certificatesResolvers:
  certmesh:
    acme:
      caServer: {setup.ca_address.directory_url}
      caCertificates: [{setup.root_certificate_path}]
      certificatesDuration: 2160
      email: {LOCAL_EMAIL}
      storage: /etc/traefik/certmesh.json
      eab:
        kid: {setup.kid}
        hmacEncoded: {setup.key}
      tlsChallenge: {{}}'
base=/etc/traefik/traefik
if grep -qs {setup.kid} $base.toml $base.yaml $base.yml; then exit 0; fi
# append only to a block of YAML that starts in the first column and has no resolvers
if [ -e $base.toml ] || [ -e $base.yaml ] ||
  grep -qsiE '^[^#]*certificatesResolvers|^\.\.\.' $base.yml ||
  grep -svE '^[[:space:]]*(#|$)|^---' $base.yml | head -n 1 | grep -q '^[ {{]'; then
  echo "Nothing was changed. Add this resolver to Traefik's configuration, under another name" >&2
  printf 'and with another storage file if its name is taken:\n%s\n' "$resolver" >&2
  exit 1
fi
[ -d /etc/traefik ] || install -d /etc/traefik
umask 022
printf '\n%s\n' "$resolver" >>$base.yml
"""
    return [
        *_render_root_script(script),
        "# restart Traefik, then set on each router: tls.certResolver = certmesh",
    ]


def _render_apache_config(setup: ACMEClientConfigParams) -> list[str]:
    """Add a site for the new names. It loads last, so that it hides none of the user's."""
    bundle = f"/etc/apache2/certmesh-{setup.mesh}-bundle.pem"
    script = rf"""
names=
for name in {shlex.join(setup.names)}; do
  grep -RhsiE '^[[:space:]]*<?MDomain(Set)? ' /etc/apache2/*-enabled | tr ' >' '\n\n' |
    grep -qixF "$name" || names="$names $name"
done
set -f; set -- $names; set +f
[ $# != 0 ] || {{ echo "Apache already manages these names"; exit 0; }}
site=zz-certmesh-$(echo "$1" | tr '*:' __)
file=/etc/apache2/sites-available/$site.conf
settings="MDCACertificateFile {bundle}
<MDomainSet $*>
    MDCertificateAuthority {setup.ca_address.directory_url}
    MDExternalAccountBinding {setup.kid} {setup.key}
    MDCertificateAgreement accepted
    MDContactEmail {LOCAL_EMAIL}
</MDomainSet>
# for an existing site, remove its certificate files and keep only: SSLEngine on
<VirtualHost *:443>
    ServerName $1
    ServerAlias $*
    SSLEngine on
    # replace this block with the DocumentRoot of your site and its access rules
    <Location />
        Require all denied
    </Location>
</VirtualHost>"
{UNDO_FUNCTIONS}
restarted=
advise() {{
  [ -z "$restarted" ] || systemctl restart apache2 || :
  printf 'Apache did not load the change, so it was undone. Add these settings:\n%s\n' "$settings"
  echo "They need the modules ssl and md."
}}
umask 022
# Apache has one list of roots for all CAs
cat /etc/ssl/certs/ca-certificates.crt {setup.root_certificate_path} >{bundle}
[ -e "$file" ] || {{ keep "$file"; printf '%s\n' "$settings" >"$file"; }}
for module in ssl md; do
  [ -e /etc/apache2/mods-enabled/$module.load ] ||
    {{ a2enmod $module; on_failure "a2dismod $module"; }}
done
[ -e "/etc/apache2/sites-enabled/$site.conf" ] ||
  {{ a2ensite "$site"; on_failure "a2dissite $site"; }}
apache2ctl configtest
restarted=yes
systemctl restart apache2
finish
echo "the site is in $file"
# Apache loads new certificates on reload, so reload it now and every night
[ -e /etc/cron.d/certmesh-apache ] ||
  echo '30 4 * * * root systemctl reload apache2' >/etc/cron.d/certmesh-apache
sleep 10; systemctl reload apache2
"""
    return _render_root_script(script)


def _render_uacme_config(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate directory, because uacme keeps one account key in each."""
    directory = f"/etc/ssl/uacme-certmesh-{setup.kid}"
    command = f"sudo uacme -y -c {directory} -a {setup.ca_address.directory_url}"
    return [
        *_render_trust_store_commands(setup, "uacme"),
        f"{command} -e {setup.kid}:{setup.key} new ||",
        "  echo 'continuing, because the account may be from an earlier run'",
        "# run this line daily from cron or a timer; uacme exits with 1 if no renewal is due",
        f"{command} issue {shlex.join(setup.names)} || [ $? = 1 ]",
    ]


def _render_home_assistant_config(setup: ACMEClientConfigParams) -> list[str]:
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


def _render_trust_store_commands(setup: ACMEClientConfigParams, client: str) -> list[str]:
    """Return commands that add the root to the system trust store, which some clients require."""
    return [
        f"# {client} uses the system trust store",
        f"# On Fedora and RHEL, instead: sudo trust anchor {setup.root_certificate_path}",
        (
            f"sudo install -m 644 {setup.root_certificate_path} "
            f"/usr/local/share/ca-certificates/certmesh-{setup.mesh}.crt"
        ),
        "sudo update-ca-certificates",
    ]


def _render_nginx_config(setup: ACMEClientConfigParams) -> list[str]:
    """Return the commands that add a server for the new names, with nginx's ACME module.

    They address the CA by name. Given an IP address, the module would not check the server's name.
    """
    challenge_server = r"""
server {
    listen 80;  # for http-01 challenges
    server_name$names;
    location / { return 301 https://\$host\$request_uri; }
}"""
    script = rf"""
file=/etc/nginx/conf.d/certmesh.conf resolver=/etc/nginx/conf.d/certmesh-resolver.conf
names= settings=
for name in {shlex.join(setup.names)}; do
  grep -s '^[[:space:]]*server_name ' $file | tr ' ;' '\n\n' | grep -qixF "$name" ||
    names="$names $name"
done
[ -n "$names" ] || {{ echo "$file already has these names"; exit 0; }}
# each device has one issuer
issuer=$(grep -s '' $file |
  awk '$1 == "acme_issuer" {{ n = $2 }} /{setup.kid}/ {{ print n; exit }}')
if [ -z "$issuer" ]; then
  issuer=certmesh
  [ ! -e $file ] || issuer=certmesh_{setup.kid}
  settings="acme_issuer $issuer {{
    uri {setup.ca_address.directory_url};
    ssl_trusted_certificate {setup.root_certificate_path};
    external_account_key {setup.kid} data:{setup.key};
    state_path /var/cache/nginx/acme-$issuer;
    accept_terms_of_service;
}}"
fi
settings="$settings
server {{
    listen 443 ssl;
    server_name$names;
    acme_certificate $issuer;
    ssl_certificate \$acme_certificate;
    ssl_certificate_key \$acme_certificate_key;
    ssl_certificate_cache max=2;
}}{challenge_server if setup.needs_challenge else ""}"
{UNDO_FUNCTIONS}
advise() {{
  printf 'The change did not fit, so it was undone. Add these settings:\n%s\n' "$settings"
}}
count_conflicts() {{ nginx -t 2>&1 | grep -c 'conflicting server name' || :; }}
before=$(count_conflicts)
# unless nginx.conf names a DNS server, use the one of this machine
if [ ! -e $resolver ] && ! grep -qs '^[[:space:]]*resolver ' /etc/nginx/nginx.conf; then
  keep $resolver
  awk '$1 == "nameserver" && $2 !~ /%/ {{ if ($2 ~ /:/) $2 = "[" $2 "]";
    print "resolver " $2 ";"; exit }}' /etc/resolv.conf >$resolver
fi
keep $file
printf '\n%s\n' "$settings" >>$file
nginx -t
[ "$(count_conflicts)" = "$before" ]
systemctl reload nginx
finish
"""
    return [
        f"# requires the nginx module {NGINX_MODULE}",
        f"# nginx ignores /etc/hosts: your DNS server must resolve {setup.ca_address.host}",
        *_render_root_script(script),
    ]


def _render_proxmox_config(setup: ACMEClientConfigParams) -> list[str]:
    """Register through the API, because `pvenode` has no EAB options.

    The key is in standard base64, which both of Perl's decoders read. Only one reads base64url.
    """
    domains = ";".join(setup.names)
    account = "certmesh-" + re.sub("[^a-z0-9]", "-", setup.names[0])  # a cluster shares accounts
    key = setup.key.replace("-", "+").replace("_", "/") + "=" * (-len(setup.key) % 4)
    return [
        *_render_trust_store_commands(setup, "Proxmox VE"),
        f"pvesh create /cluster/acme/account --name {account} --contact {PLACEHOLDER_EMAIL} \\",
        f"  --directory {setup.ca_address.directory_url} \\",
        f"  --eab-kid {setup.kid} --eab-hmac-key {key}",
        f"pvenode config set --acme {shlex.quote(f'account={account},domains={domains}')}",
        "pvenode acme cert order",
    ]


def _render_cert_manager_config(setup: ACMEClientConfigParams) -> list[str]:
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


def _render_simple_acme_config(setup: ACMEClientConfigParams) -> list[str]:
    key = f'"\\"{setup.key}\\""' if setup.key.startswith("-") else setup.key
    validation = "selfhosting" if setup.needs_challenge else "none"
    return [
        "# run in PowerShell as administrator, in the folder that contains wacs.exe",
        f"# your DNS server must resolve {setup.ca_address.host}; see: certmesh acme show",
        "Set-Content -Encoding ascii certmesh-root.crt @'",
        *setup.ca_address.root.strip().splitlines(),
        "'@",
        "certutil -addstore Root certmesh-root.crt",
        (
            f".\\wacs.exe --% --baseuri {setup.ca_address.directory_url} --accepttos "
            f"--eab-key-identifier {setup.kid} --eab-key {key} --source manual "
            f"--host {','.join(setup.names)} --validation {validation} --store certificatestore"
        ),
    ]


def _format_domain_options(setup: ACMEClientConfigParams) -> str:
    return " ".join(f"-d {shlex.quote(name)}" for name in setup.names)


CLIENTS: Mapping[str, Callable[[ACMEClientConfigParams], list[str]]] = MappingProxyType(
    {
        "caddy": _render_caddy_config,
        "certbot": _render_certbot_config,
        "lego": _render_lego_config,
        "traefik": _render_traefik_config,
        "nginx-proxy-manager": _render_nginx_proxy_manager_config,
        "acme.sh": _render_acme_sh_config,
        "dehydrated": _render_dehydrated_config,
        "nginx": _render_nginx_config,
        "proxmox": _render_proxmox_config,
        "home-assistant": _render_home_assistant_config,
        "apache": _render_apache_config,
        "uacme": _render_uacme_config,
        "cert-manager": _render_cert_manager_config,
        "simple-acme": _render_simple_acme_config,
    }
)
"""Ordered by popularity on home networks."""
ROOT_SHELL_CLIENTS = frozenset({"proxmox"})
"""Clients whose shell runs as root and has no sudo."""
USER_SHELL_CLIENTS = frozenset({"acme.sh", "cert-manager"})
"""Clients that keep their state for the user who runs them."""
NON_SHELL_CLIENTS = frozenset({"home-assistant", "simple-acme"})
CLIENTS_WITH_EMBEDDED_ROOT = NON_SHELL_CLIENTS | {"cert-manager"}
CLIENTS_WITHOUT_HOSTS_FILE = CLIENTS_WITH_EMBEDDED_ROOT | {"nginx", "nginx-proxy-manager"}
CLIENTS_WITHOUT_WILDCARDS = frozenset({"nginx", "nginx-proxy-manager", "proxmox"})
CLIENTS_WITHOUT_ADDRESSES = frozenset(
    {"certbot", "home-assistant", "nginx-proxy-manager", "proxmox"}
)
