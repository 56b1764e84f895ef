"""Setups for command-line clients, which cron or a timer runs to renew."""

import shlex
from urllib.parse import urlsplit

from broker.common.display.acme_client_configs import shell
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams
from broker.wire.challenges import WILDCARD_PREFIX

CA_BUNDLE_PATH = "/etc/ssl/certmesh-bundle.pem"
CERTBOT_UNITS = ("certbot", "certbot-renew", "snap.certbot.renew")
"""The service that renews certificates: on Debian, on Fedora and Arch, and in the snap."""


def render_certbot(setup: ACMEClientConfigParams) -> list[str]:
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
        *shell.render_root_script(_render_certbot_order(setup)),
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
# name the certificate, or certbot could choose one from another CA and replace it
set -- {shlex.join(name.removeprefix(WILDCARD_PREFIX) for name in setup.names)}
certificate=$1
[ ! -e "$home/renewal/$1.conf" ] || certificate=$1-certmesh
# add new names to an earlier certificate from this CA
for name; do
  for earlier in "$name" "$name-certmesh"; do
    grep -qsF {shlex.quote(url)} "$home/renewal/$earlier.conf" || continue
    certificate=$earlier
    break 2
  done
done
status=0
run certonly $account --cert-name "$certificate" --renew-with-new-domains \
  --authenticator standalone {_format_domain_options(setup)} || status=$?
[ -s $id ] || [ ! -d "$home/$accounts" ] || ls "$home/$accounts" >$id
exit $status
"""


def render_lego(setup: ACMEClientConfigParams) -> list[str]:
    """Give each device its own email address, by which lego finds the account.

    If the CA requires EAB, lego needs `--eab` even to renew, but reads the key only to register.
    """
    url = setup.ca_address.directory_url
    command = (
        f"LEGO_CA_CERTIFICATES={setup.root_certificate_path} lego --path /etc/lego "
        f"--accept-tos --email certmesh-{setup.kid}@localhost"
    )
    options = f"--server {url} --http {_format_domain_options(setup)}"
    stem = setup.names[0].replace("*", "_").replace(":", "-")
    script = rf"""
# lego names the files after the first name, whichever CA they are from
file=/etc/lego/certificates/{stem}.json
if [ -e $file ] && ! grep -qF {shlex.quote(url.removesuffix("directory"))} $file; then
  echo "Nothing was ordered: $file belongs to a certificate from another CA." >&2
  echo "To keep it, replace /etc/lego with another directory throughout this setup." >&2
  echo "To replace it, delete that file. Then run the setup again." >&2
  exit 1
fi
{command} \
  --eab --kid {setup.kid} --hmac {setup.key} \
  {options} run
"""
    return [
        *shell.render_root_script(script),
        "# run daily from cron or a timer, in place of an earlier line for this device:",
        f"# sudo {command} --eab {options} renew",
    ]


def render_dehydrated(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate configuration, because one configuration has one CA and one account."""
    name = f"certmesh-{setup.mesh}-{setup.label}"
    directory, state = f"/etc/dehydrated/{name}", f"/var/lib/dehydrated/{name}"
    command = f"sudo dehydrated --config {directory}/config"
    ordered = f"{state}/ordered-{setup.kid}"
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
        "# a certificate from before this key may be revoked, so replace it once",
        f"[ -e {ordered} ] || {command} --cron --force &&",
        f"  sudo touch {ordered}",
        f"# run daily from cron or a timer; the certificate is in {state}/certs",
        f"{command} --cron",
    ]


def render_acme_sh(setup: ACMEClientConfigParams) -> list[str]:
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


def render_uacme(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate directory, because uacme keeps one account key in each."""
    directory = f"/etc/ssl/uacme-certmesh-{setup.kid}"
    command = f"sudo uacme -y -c {directory} -a {setup.ca_address.directory_url}"
    return [
        *shell.render_trust_store(setup, "uacme"),
        f"{command} -e {setup.kid}:{setup.key} new ||",
        "  echo 'continuing, because the account may be from an earlier run'",
        "# run this line daily from cron or a timer; uacme exits with 1 if no renewal is due",
        f"{command} issue {shlex.join(setup.names)} || [ $? = 1 ]",
    ]


def render_simple_acme(setup: ACMEClientConfigParams) -> list[str]:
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
