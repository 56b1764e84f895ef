"""Setups for web servers that order and renew their own certificates."""

import re
import shlex
import textwrap

from broker.common.display.acme_client_configs import shell, stored_certificates
from broker.common.display.acme_client_configs.params import LOCAL_EMAIL, ACMEClientConfigParams

NGINX_MODULE = "ngx_http_acme"


def render_caddy(setup: ACMEClientConfigParams) -> list[str]:
    """Add a site for each name that Caddy does not serve yet.

    The reload decides whether the result loads: only the service has Caddy's user and environment.
    Caddy finds its account by CA and email address, and lends an address to issuers that have none,
    including the public ones. A second device therefore cannot safely get an account of its own.
    """
    url = setup.ca_address.directory_url
    directory = f"/etc/caddy/certmesh-{setup.mesh}"
    account = re.sub("[:/]", "-", url.removeprefix("https://"))
    root, copy_root = shell.render_root_copy(setup, "/etc/caddy")
    tls = f"""tls {{
    issuer acme {{
        dir {url}
        trusted_roots {root}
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
storage=$(members storage | grep -o '"root":"[^"]*' | head -n 1 | cut -d '"' -f 4)
storage=${{storage:-/var/lib/caddy/.local/share/caddy}}
has_other_account() {{
  members ca | grep -F '"{url}"' | grep key_id | grep -qv $kid ||
    {{ [ -d "$storage/acme/{account}" ] && ! grep -Rqs $kid /etc/caddy &&
      ! members key_id | grep -q $kid; }}
}}
if has_other_account; then
  cat >&2 <<'END'
Nothing was changed: Caddy has one account at this CA, and it belongs to another device.
Find that DEVICE with `certmesh device list`, and give it the names. On the CA:
  certmesh device revoke {setup.label}
  certmesh device invite DEVICE {name_options} --for caddy
If DEVICE was revoked, instead delete Caddy's account and revoked certificates, usually in
  /var/lib/caddy/.local/share/caddy/acme/{account}
  /var/lib/caddy/.local/share/caddy/certificates/{account}
Replace the eab line under /etc/caddy with this one, restart Caddy, and run this setup again:
  eab {setup.kid} {setup.key}
END
  exit 1
fi
{copy_root}
{stored_certificates.render_functions(setup)}
for file in "$storage/certificates/{account}"/*/*.crt; do
  refuse_dead "$file" "Delete ${{file%/*}}" \
    "If its device or account was revoked, also delete $storage/acme/{account}" \
    "Restart Caddy."
done
# a running Caddy takes five seconds to notice a change in /etc/hosts
[ $(($(date +%s) - $(date -r /etc/hosts +%s 2>/dev/null || echo 0))) -gt 5 ] || sleep 5
port=$(members https_port | grep -o '^[0-9]*') || port=443
{shell.UNDO_FUNCTIONS}
was_running=
! systemctl is-active --quiet caddy || was_running=yes
advise() {{
  [ -z "$was_running" ] || systemctl is-active --quiet caddy || systemctl restart caddy || :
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
systemctl is-active --quiet caddy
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
        *shell.render_root_script(script),
    ]


def render_traefik(setup: ACMEClientConfigParams) -> list[str]:
    """Append to Traefik's static configuration, which cannot include another file."""
    url = setup.ca_address.directory_url
    root, copy_root = shell.render_root_copy(setup, "/etc/traefik")
    script = rf"""
# an older Traefik does not start with caCertificates
if traefik version 2>/dev/null | grep -qE '^Version: *v?([12]|3\.[01])\.'; then
  echo "Nothing was changed. Upgrade Traefik to version 3.2 or later." >&2
  exit 1
fi
{copy_root}
resolver='certificatesResolvers:
  certmesh:
    acme:
      caServer: {url}
      caCertificates: [{root}]
      certificatesDuration: 2160
      email: {LOCAL_EMAIL}
      storage: /etc/traefik/certmesh-{setup.kid}.json
      eab:
        kid: {setup.kid}
        hmacEncoded: {setup.key}
      tlsChallenge: {{}}'
base=/etc/traefik/traefik
{stored_certificates.render_functions(setup)}
if grep -qs {setup.kid} $base.toml $base.yaml $base.yml; then
  # a resolver keeps the account and certificates in its storage when it gets a new key
  work=$(mktemp -d); trap 'rm -r "$work"' EXIT
  for storage in $(grep -hs '^[^#]*storage' $base.toml $base.yaml $base.yml |
    grep -oE '/[[:alnum:]/._-]+'); do
    [ -f "$storage" ] || continue
    for encoded in $(awk -F '"' -v ca={shlex.quote(url.removesuffix("directory"))} '
      $2 == "uri" {{ ours = index($4, ca) == 1 }}
      $2 == "certificate" && ours {{ print $4 }}' "$storage"); do
      echo "$encoded" | base64 -d >"$work/certificate"
      is_dead "$work/certificate" || continue
      echo "The setup is not finished: $storage has a certificate that no longer works." >&2
      echo "Give its resolver a new storage file, restart Traefik, and run this setup again." >&2
      exit 1
    done
  done
  exit 0
fi
# a new file would replace the options or the other file that Traefik uses now
is_configured_elsewhere() {{
  [ ! -e $base.yml ] || return 1
  pgrep -x traefik >/dev/null 2>&1 ||
    systemctl cat traefik 2>/dev/null | grep -qiE '(--|TRAEFIK_)(entrypoints|providers)'
}}
# append only to a block of YAML that starts in the first column and has no resolvers
if [ -e $base.toml ] || [ -e $base.yaml ] || is_configured_elsewhere ||
  grep -qsiE '^[^#]*certificatesResolvers|^\.\.\.' $base.yml ||
  grep -svE '^[[:space:]]*(#|$)|^---' $base.yml | head -n 1 | grep -q '^[ {{]'; then
  echo "Nothing was changed. Add this resolver to Traefik's configuration, in place of that" >&2
  echo "of a revoked device, or under another name if its name is taken:" >&2
  echo "$resolver" >&2
  exit 1
fi
umask 022
printf '\n%s\n' "$resolver" >>$base.yml
"""
    return [
        *shell.render_root_script(script),
        "# restart Traefik, then set on each router: tls.certResolver = certmesh",
    ]


def render_apache(setup: ACMEClientConfigParams) -> list[str]:
    """Add a site for the new names. It loads last, so that it hides none of the user's."""
    bundle = f"/etc/apache2/certmesh-{setup.mesh}-bundle.pem"
    script = rf"""
umask 022
# Apache has one list of roots for all CAs
if [ ! -d /etc/apache2/sites-available ] || ! command -v a2ensite >/dev/null; then
{textwrap.indent(shell.render_bundle(shell.BUNDLE_PATH), "  ")}
  cat >&2 <<'END'
No site was changed, because this Apache has no a2ensite. Load the modules ssl and md, add these
settings, and reload Apache now, a minute later and every night:
MDCACertificateFile {shell.BUNDLE_PATH}
{_render_apache_domain(setup, " ".join(setup.names))}
END
  exit 1
fi
{shell.render_bundle(bundle)}
names= taken=
# the names that Apache manages, each with the ID of its key
managed=$(grep -Rhs '' /etc/apache2/*-enabled | tr -d '<>"\r' | awk '
  tolower($1) ~ /^mdomain(set)?$/ {{ for (i = 2; i <= NF; i++) print $i; names = $0 }}
  tolower($1) == "mdexternalaccountbinding" {{
    count = split(names, list); for (i = 2; i <= count; i++) print list[i], $2 }}')
for name in {shlex.join(setup.names)}; do
  if ! echo "$managed" | grep -qixF "$name"; then names="$names $name"
  elif ! echo "$managed" | grep -qixF "$name {setup.kid}"; then taken="$taken $name"; fi
done
[ -z "$taken" ] || {{
  cat >&2 <<END
No site was changed: Apache already orders$taken from another CA or as another device.
To use this device instead, put these lines in an <MDomainSet> of only its names:
    MDCertificateAuthority {setup.ca_address.directory_url}
    MDExternalAccountBinding {setup.kid} {setup.key}
Outside that block, Apache needs: MDCACertificateFile {bundle}
Delete the old certificate, which is usually in /etc/apache2/md/domains/NAME
Then restart Apache, reload it a minute later, and run this setup again.
END
  exit 1
}}
{stored_certificates.render_functions(setup)}
for stored in /etc/apache2/md/domains/*; do
  ! grep -qsF {shlex.quote(setup.ca_address.directory_url)} "$stored/md.json" ||
    refuse_dead "$stored/pubcert.pem" "Delete $stored" \
      "Restart Apache, and reload it a minute later."
done
set -f; set -- $names; set +f
[ $# != 0 ] || {{ echo "Apache already manages these names"; exit 0; }}
site=zz-certmesh-$(echo "$1" | tr '*:' __)
file=/etc/apache2/sites-available/$site.conf
settings="MDCACertificateFile {bundle}
{_render_apache_domain(setup, "$*")}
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
{shell.UNDO_FUNCTIONS}
restarted=
advise() {{
  [ -z "$restarted" ] || systemctl restart apache2 || :
  printf 'Apache did not load the change, so it was undone. Add these settings:\n%s\n' "$settings"
  echo "They need the modules ssl and md."
}}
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
# Apache loads new certificates on reload, so reload it now and every night
sleep 10; systemctl reload apache2
sleep 1; systemctl is-active --quiet apache2
finish
echo "the site is in $file"
[ -e /etc/cron.d/certmesh-apache ] ||
  echo '30 4 * * * root systemctl reload apache2' >/etc/cron.d/certmesh-apache
"""
    return shell.render_root_script(script)


def _render_apache_domain(setup: ACMEClientConfigParams, names: str) -> str:
    return f"""<MDomainSet {names}>
    MDCertificateAuthority {setup.ca_address.directory_url}
    MDExternalAccountBinding {setup.kid} {setup.key}
    MDCertificateAgreement accepted
    MDContactEmail {LOCAL_EMAIL}
</MDomainSet>"""


def render_nginx(setup: ACMEClientConfigParams) -> list[str]:
    """Return the commands that add a server for the new names, with nginx's ACME module.

    They address the CA by name. Given an IP address, the module would not check the server's name.
    """
    challenge_server = r"""
server {
    listen 80;  # for http-01 challenges
    server_name$names;
    location / { return 301 https://\$host\$request_uri; }
}"""
    root, copy_root = shell.render_root_copy(setup, "/etc/nginx")
    script = rf"""
{copy_root}
file=/etc/nginx/conf.d/certmesh.conf resolver=/etc/nginx/conf.d/certmesh-resolver.conf
# a new file must load last, because the first server on a port is its default
if [ ! -e $file ]; then
  file=/etc/nginx/conf.d/zz-certmesh.conf
  [ -e $file ] || ! grep -qs '^[[:space:]]*include .*sites-enabled/' /etc/nginx/nginx.conf ||
    file=/etc/nginx/sites-enabled/zz-certmesh.conf
fi
# each device has one issuer
issuer=$(grep -s '' $file |
  awk '$1 == "acme_issuer" {{ n = $2 }} /{setup.kid}/ {{ print n; exit }}')
names= settings=
for name in {shlex.join(setup.names)}; do
  if ! grep -s '^[[:space:]]*server_name ' $file | tr ' ;' '\n\n' | grep -qixF "$name"; then
    names="$names $name"
  elif [ -z "$issuer" ]; then
    cat >&2 <<END
Nothing was changed: $file has $name for another device.
Delete that server block and run this setup again. Or, if the other device was revoked, empty its
issuer's state_path, put this line in the issuer, and restart nginx:
    external_account_key {setup.kid} data:{setup.key};
END
    exit 1
  fi
done
{stored_certificates.render_functions(setup)}
for state in $(grep -s '' $file | tr -d ';' |
  awk -v ca={shlex.quote(setup.ca_address.directory_url)} '
    $1 == "uri" {{ ours = $2 == ca }} $1 == "state_path" && ours {{ print $2 }}'); do
  for stored in "$state"/*.crt; do
    refuse_dead "$stored" "Empty $state, and restart nginx." \
      "If that issuer's device is gone, first delete the issuer and its servers in $file"
  done
done
[ -n "$names" ] || {{ echo "$file already has these names"; exit 0; }}
if [ -z "$issuer" ]; then
  [ -d /var/cache/nginx ] || install -d -m 755 /var/cache/nginx
  issuer=certmesh
  [ ! -e $file ] || issuer=certmesh_{setup.kid}
  settings="acme_issuer $issuer {{
    uri {setup.ca_address.directory_url};
    ssl_trusted_certificate {root};
    external_account_key {setup.kid} data:{setup.key};
    state_path /var/cache/nginx/acme-certmesh-{setup.kid};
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
{shell.UNDO_FUNCTIONS}
reloaded=
advise() {{
  [ -z "$reloaded" ] || systemctl reload-or-restart nginx || :
  printf 'The change did not fit, so it was undone. Add these settings:\n%s\n' "$settings"
}}
count_conflicts() {{ nginx -t 2>&1 | grep -c 'conflicting server name' || :; }}
before=$(count_conflicts)
# unless nginx has a DNS server for all sites, use the one of this machine
if [ ! -e $resolver ]; then
  keep $resolver
  awk '$1 == "nameserver" && $2 !~ /%/ {{ if ($2 ~ /:/) $2 = "[" $2 "]";
    print "resolver " $2 ";"; exit }}' /etc/resolv.conf >$resolver
  if nginx -t 2>&1 | grep -q '"resolver" directive is duplicate'; then rm $resolver; fi
fi
keep $file
printf '\n%s\n' "$settings" >>$file
nginx -t
[ "$(count_conflicts)" = "$before" ]
systemctl is-active --quiet nginx || {{ echo "nginx is not running. Start it." >&2; exit 1; }}
reloaded=yes
systemctl reload nginx
sleep 1; systemctl is-active --quiet nginx
finish
echo "the server is in $file"
"""
    return [
        f"# requires the nginx module {NGINX_MODULE}",
        f"# nginx ignores /etc/hosts: your DNS server must resolve {setup.ca_address.host}",
        *shell.render_root_script(script),
    ]
