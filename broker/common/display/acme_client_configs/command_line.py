"""Setups for command-line clients, which cron or a timer runs to renew."""

import shlex
from collections.abc import Iterable
from urllib.parse import urlsplit

from broker.common.display.acme_client_configs import shell, stored_certificates
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams
from broker.wire.certificates.challenges import WILDCARD_PREFIX
from broker.wire.hostname import looks_like_ip_address

CERTBOT_UNITS = ("certbot", "certbot-renew", "snap.certbot.renew")
"""The service that renews certificates: on Debian, on Fedora and Arch, and in the snap."""
OTHER_SETUP_ADVICE = '"If its device was invited again, run that setup. Otherwise, stop using it:"'


def render_certbot(setup: ACMEClientConfigParams) -> list[str]:
    """Configure certbot and its renewal timer to trust both this CA and the public CAs."""
    environment = f"REQUESTS_CA_BUNDLE={shell.BUNDLE_PATH}"
    script = rf"""
# make certbot and its timer trust this CA in addition to the public CAs
{shell.render_bundle(shell.BUNDLE_PATH)}
if command -v systemctl >/dev/null; then
  for unit in {" ".join(CERTBOT_UNITS)}; do
    install -d /etc/systemd/system/$unit.service.d
    printf '[Service]\nEnvironment={environment}\n' \
      >/etc/systemd/system/$unit.service.d/certmesh.conf
  done
  systemctl daemon-reload
fi
export {environment}
{stored_certificates.render_functions(setup, shell.BUNDLE_PATH)}
{_render_certbot_order(setup)}
"""
    return [
        *shell.render_root_script(script),
        "# to renew manually or from cron instead of the timer:",
        f"# sudo {environment} certbot renew",
    ]


def _render_certbot_order(setup: ACMEClientConfigParams) -> str:
    """Order with this device's account, although certbot registers only one for each CA."""
    url = setup.ca_address.directory_url
    parts = urlsplit(url)
    return rf"""run() {{
  certbot "$@" -n --agree-tos --register-unsafely-without-email \
    --server {url} \
    --eab-kid {setup.kid} --eab-hmac-key={setup.key}
}}
is_ours() {{ grep -qsxF {shlex.quote(f"server = {url}")} "$home/renewal/$1.conf"; }}
is_accepted() {{ run show_account --account "$1" >/dev/null 2>&1; }}
home=/etc/letsencrypt accounts={shlex.quote(f"accounts/{parts.netloc}{parts.path}")}
# name the certificate, or certbot could choose one from another CA and replace it
set -- {shlex.join(name.removeprefix(WILDCARD_PREFIX) for name in setup.names)}
certificate=$1
while [ -e "$home/renewal/$certificate.conf" ]; do certificate=$certificate-certmesh; done
# add new names to an earlier certificate from this CA
for name; do
  for file in "$home/renewal/$name.conf" "$home/renewal/$name"-certmesh*.conf; do
    is_ours "$(basename "$file" .conf)" || continue
    certificate=$(basename "$file" .conf)
    break 2
  done
done
{_render_certbot_names(setup)}
! is_dead "$home/live/$certificate/cert.pem" || set -- "$@" --force-renewal
# each device needs its own account; this file has the ID
id=$home/certmesh-{setup.kid}.account
if [ -n "$(ls "$home/$accounts" 2>/dev/null)" ]; then
  if [ ! -s $id ] || ! is_accepted "$(cat $id)"; then
    new=$(mktemp -d)
    run register --config-dir "$new" || {{ rm -r "$new"; exit 1; }}
    cp -a "$new/$accounts/." "$home/$accounts"
    ls "$new/$accounts" >$id
    rm -r "$new"
  fi
  set -- "$@" --account "$(cat $id)"
  # certbot moves a certificate to another account only when it orders
  grep -qsxF "account = $(cat $id)" "$home/renewal/$certificate.conf" ||
    set -- "$@" --force-renewal
else
  rm -f $id
  set -- "$@" --force-renewal
fi
status=0
run certonly --cert-name "$certificate" --renew-with-new-domains --authenticator standalone "$@" ||
  status=$?
[ -s $id ] || [ ! -d "$home/$accounts" ] || ls "$home/$accounts" >$id
[ $status = 0 ] || exit $status
for file in "$home"/renewal/*.conf; do
  other=$(basename "$file" .conf)
  [ "$other" = "$certificate" ] || ! is_ours "$other" ||
    refuse_dead "$home/live/$other/cert.pem" \
      {OTHER_SETUP_ADVICE} \
      "  certbot delete --cert-name $other"
done
# set aside the accounts that this CA refuses, or certbot would offer them
for other in $(ls "$home/$accounts" 2>/dev/null); do
  if grep -qsxF "account = $other" "$home"/renewal/*.conf || is_accepted "$other"; then continue; fi
  install -d -m 700 $home/certmesh-refused-accounts
  mv "$home/$accounts/$other" $home/certmesh-refused-accounts/
done"""


def _render_certbot_names(setup: ACMEClientConfigParams) -> str:
    """Set the shell's arguments to the options for the names that this certbot can order."""
    addresses = [name for name in setup.names if looks_like_ip_address(name)]
    domains = [name for name in setup.names if name not in addresses]
    script = f"set -- {_format_options('-d', domains)}"
    if not addresses:
        return script
    return rf"""{script}
help=$(certbot --help all)
case $help in
  *--ip-address*) set -- "$@" {_format_options("--ip-address", addresses)} ;;
  *) echo "This certbot cannot order {", ".join(addresses)}. That needs version 5.3 or later." >&2
    [ $# != 0 ] || exit 1 ;;
esac"""


def render_lego(setup: ACMEClientConfigParams) -> list[str]:
    """Give each device its own email address, by which lego finds the account.

    If the CA requires EAB, lego needs `--eab` even to renew, but reads the key only to register.
    Its help tells the versions apart, because Debian's build calls its version "dev".
    """
    url = setup.ca_address.directory_url
    email = f"certmesh-{setup.kid}@localhost"
    environment = f"LEGO_CA_CERTIFICATES={setup.root_certificate_path}"
    options = (
        f"--path /etc/lego --accept-tos --email {email} --eab "
        f"--server {url} --http {_format_options('-d', setup.names)}"
    )
    stem = setup.names[0].replace("*", "_").replace(":", "-")
    script = rf"""
{stored_certificates.render_functions(setup)}
{stored_certificates.HAS_NAMES_FUNCTION}
is_ours() {{ grep -qsF {shlex.quote(url.removesuffix("directory"))} "$1"; }}
# lego names the files after the first name, whichever CA they are from
file=/etc/lego/certificates/{stem}.json
certificate=${{file%.json}}.crt
if [ -e $file ] && ! is_ours $file; then
  echo "Nothing was ordered: $file belongs to a certificate from another CA." >&2
  echo "To keep it, replace /etc/lego with another directory throughout this setup." >&2
  echo "To replace it, delete that file. Then run the setup again." >&2
  exit 1
fi
export {environment}
help=$(lego run --help)
set -- {options}
force=yes
if [ -e $file ] && [ -e $certificate ] && ! is_dead $certificate &&
  has_names {shlex.join(setup.names)} &&
  ls /etc/lego/accounts/*/{email}/account.json >/dev/null 2>&1; then
  echo "$certificate is valid, and has these names"
  force=
fi
case $help in
  *--eab.kid*) # run lego 5 in any case, because it does not read an account of lego 4
    # a failed run leaves a key that was never registered, which lego would try to recover
    for account in /etc/lego/accounts/*/{email}; do
      grep -qs '"status"' "$account/account.json" ||
        rm -f "$account/account.json" "$account/{email}.key"
    done
    lego run "$@" --eab.kid {setup.kid} --eab.hmac {setup.key} \
      --force-cert-domains --ari-disable --no-random-sleep ${{force:+--renew-force}} ;;
  *) [ -z "$force" ] || lego "$@" --kid {setup.kid} --hmac {setup.key} run ;;
esac
for other in /etc/lego/certificates/*.json; do
  [ "$other" = $file ] || ! is_ours "$other" ||
    refuse_dead "${{other%.json}}.crt" \
      {OTHER_SETUP_ADVICE} \
      "remove its cron line, and delete $other and its .crt and .key files."
done
"""
    return [
        *shell.render_root_script(script),
        "# run daily from cron or a timer, in place of an earlier line for this device",
        "# with lego 5:",
        f"# sudo {environment} lego run {options}",
        "# with lego 4:",
        f"# sudo {environment} lego {options} renew",
    ]


def render_dehydrated(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate configuration, because one configuration has one CA and one account."""
    name = f"certmesh-{setup.mesh}-{setup.label}"
    directory = f"/etc/dehydrated/{name}"
    state = f"/var/lib/dehydrated/{name}"
    command = f"dehydrated --config {directory}/config"
    ca_setting = f"CA={setup.ca_address.directory_url}"
    settings = [
        ca_setting,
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
    ]
    script = rf"""
{stored_certificates.render_functions(setup)}
install -d {directory}/conf.d {state}
# this file is rewritten each time; put your own settings in {directory}/conf.d/*.sh
{shell.render_private_file(f"{directory}/config", settings)}
echo {shlex.quote(" ".join(setup.names))} >{directory}/domains.txt
{command} --register --accept-terms
force=
! is_dead {shlex.quote(f"{state}/certs/{setup.names[0]}/cert.pem")} || force=--force
{command} --cron $force
for file in /var/lib/dehydrated/certmesh-*/certs/*/cert.pem; do
  config=/etc/dehydrated/$(basename "${{file%/certs/*}}")/config
  ! grep -qsxF {shlex.quote(ca_setting)} "$config" ||
    refuse_dead "$file" \
      {OTHER_SETUP_ADVICE} \
      "delete ${{file%/*}}, and the cron line if that device is gone."
done
"""
    return [
        *shell.render_root_script(script),
        f"# run daily from cron or a timer; the certificate is in {state}/certs",
        f"# sudo {command} --cron",
    ]


def render_acme_sh(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate configuration, because acme.sh applies `--ca-bundle` to all CAs in one."""
    url = setup.ca_address.directory_url
    server = f"--server {url} --ca-bundle {setup.root_certificate_path}"
    challenge = "--standalone" if setup.needs_challenge else "--webroot /tmp"
    script = rf"""
# this runs in your own shell, where acme.sh may be an alias
[ -z "${{ZSH_VERSION-}}" ] || {{ emulate sh; set -e; }}
{stored_certificates.render_functions(setup)}
is_ours() {{ grep -qsxF "Le_API='{url}'" "${{1%.cer}}.conf"; }}
has_key() {{ grep -rqs "^CA_EAB_KEY_ID.*$2" "$1/ca"; }}
# acme.sh would retry for minutes if the CA does not answer
! command -v curl >/dev/null ||
  curl -gfsS -m 60 -o /dev/null --cacert {setup.root_certificate_path} \
    {url}
# a separate configuration keeps this root away from the other CAs of acme.sh
usual=$HOME/.acme.sh-certmesh-{setup.mesh}
stem={shlex.quote(f"{setup.names[0]}_ecc/{setup.names[0]}")}
# a configuration has one account, so a second device needs another
home=$usual
! has_key "$usual" '' || home=$usual-{setup.kid}
# but one that replaces a revoked device keeps its paths and hooks
for other in "$usual" "$usual"-*; do
  if has_key "$other" {setup.kid}; then home=$other; break; fi
  if is_ours "$other/$stem.cer" && is_dead "$other/$stem.cer"; then home=$other; fi
done
if has_key "$home" '' && ! has_key "$home" {setup.kid}; then
  mv "$home/ca" "$(mktemp -d "$home/replaced-account.XXXXXX")"
fi
acme.sh --register-account --config-home "$home" \
  {server} \
  --eab-kid {setup.kid} --eab-hmac-key {setup.key}
set --
! is_dead "$home/$stem.cer" || set -- --force
# acme.sh exits with 2 if it already has the certificate
acme.sh --issue --config-home "$home" "$@" \
  {server} \
  {challenge} {_format_options("-d", setup.names)} || [ $? = 2 ]
# only a renewal replaces the copies that --install-cert or --deploy made
if [ $# != 0 ] && grep -qsE "^Le_(Real.*Path|ReloadCmd|DeployHook)='.+'" "$home/$stem.conf"; then
  acme.sh --renew --force --ecc --config-home "$home" -d {shlex.quote(setup.names[0])}
fi
find "$HOME/".acme.sh-certmesh-* -name '*.cer' | while read -r file; do
  ! is_ours "$file" ||
    refuse_dead "$file" \
      {OTHER_SETUP_ADVICE} \
      "delete ${{file%/*}}, and the cron line if that device is gone."
done
echo 'the usual cron job skips this configuration, so also run this daily:'
echo "acme.sh --cron --config-home '$home'"
"""
    return script.strip().splitlines()


def render_uacme(setup: ACMEClientConfigParams) -> list[str]:
    """Use a separate directory, because uacme keeps one account key in each.

    uacme does not record the CA, so the setup does. Without that record, the signature decides.
    """
    url = setup.ca_address.directory_url
    directory = f"/etc/ssl/uacme-certmesh-{setup.kid}"
    command = f"uacme -y -c {directory} -a {url}"
    issue = f"issue {shlex.join(setup.names)}"
    stem = setup.names[0].removeprefix(WILDCARD_PREFIX)
    script = rf"""
{shell.render_trust_store(setup, "uacme")}
{stored_certificates.render_functions(setup)}
is_ours() {{
  if [ -e "${{1%/*/*}}/ca-url" ]; then grep -qxF {shlex.quote(url)} "${{1%/*/*}}/ca-url"
  else openssl verify -no_check_time -trusted {setup.root_certificate_path} \
    -untrusted "$1" "$1" >/dev/null 2>&1; fi
}}
if [ ! -e {directory}/private/key.pem ] || ! {command} update; then
  {command} -e {setup.kid}:{setup.key} new
fi
echo {shlex.quote(url)} >{directory}/ca-url
force=
! is_dead {directory}/{stem}/cert.pem || force=--force
# uacme exits with 1 if no renewal is due
{command} $force {issue} || [ $? = 1 ]
for file in /etc/ssl/uacme-certmesh-*/*/cert.pem; do
  ! is_ours "$file" ||
    refuse_dead "$file" "This device's files are in {directory}." \
      "Change the servers and the cron line that use the old ones, and delete ${{file%/*}}"
done
"""
    return [
        *shell.render_root_script(script),
        "# run daily from cron or a timer, in place of an earlier line for this device:",
        f"# sudo {command} {issue} || [ $? = 1 ]",
    ]


def render_simple_acme(setup: ACMEClientConfigParams) -> list[str]:
    key = f'"\\"{setup.key}\\""' if setup.key.startswith("-") else setup.key
    validation = "selfhosting" if setup.needs_challenge else "none"
    return [
        "# run in PowerShell as administrator, in the folder that contains wacs.exe",
        f"# your DNS server must resolve {setup.ca_address.host}; see: certmesh acme show",
        "& {",
        "$ErrorActionPreference = 'Stop'",
        "Set-Content -Encoding ascii certmesh-root.crt @'",
        *setup.ca_address.root.strip().splitlines(),
        "'@",
        "certutil -addstore Root certmesh-root.crt",
        "if ($LASTEXITCODE) { throw 'certutil did not install the root certificate' }",
        (
            f".\\wacs.exe --% --baseuri {setup.ca_address.directory_url} --accepttos "
            f"--account certmesh-{setup.kid} "
            f"--eab-key-identifier {setup.kid} --eab-key {key} --source manual "
            f"--host {','.join(setup.names)} --validation {validation} --store certificatestore"
        ),
        "if ($LASTEXITCODE) { throw 'simple-acme did not get the certificate' }",
        "}",
        "# if this device replaces a revoked one, cancel that one's renewal in wacs.exe",
    ]


def _format_options(option: str, names: Iterable[str]) -> str:
    return " ".join(f"{option} {shlex.quote(name)}" for name in names)
