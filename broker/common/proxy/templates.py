"""The text of a site. The caller has validated every value, so none needs quoting.

A site states its revision at `STATUS_PATH`, which shows that the proxy has loaded this very text:
nginx reports success for a reload that then fails.
"""

import hashlib
import re
from collections.abc import Sequence
from string import Template
from typing import NamedTuple

from broker.wire.revocation.checks import CLIENT_HEADER
from broker.wire.revocation.site_lists import SITE_PREFIX

STATUS_PATH = "/.certmesh-site"
STATUS_HEADER = "Certmesh-Site"
STRAY = "other-name"
"""The header's value where nginx has given a site a request for a name that is not its own."""
NGINX_CHECK_PATH = "/.certmesh-check"
NGINX_USER_LINES = 'proxy_set_header Remote-User $certmesh_user; proxy_set_header Remote_User "";'
HTTP_PORT = 80
HTTPS_PORT = 443
_REVISION = "@revision@"
_HEADER = """\
# The site of the service $label. Do not edit it, but run: certmesh cert edit $label
# Put your own lines in $extras, and reload the proxy.
"""
_REFUSAL = (
    "This site admits only its own networks, and your address %s is not in them. "
    "Its administrator can change that with: certmesh cert edit $label --network NETWORK"
)
_NGINX = """\
server {
$listen
    server_name $names;
    ssl_certificate $place/fullchain.pem;
    ssl_certificate_key $place/key.pem;
    ssl_protocols TLSv1.2 TLSv1.3;
    include $extras;
    satisfy all;
$access
$check
    error_page 403 @certmesh_refused;
    client_max_body_size 0;
    set $$certmesh_connection close;
    set $$certmesh_upgrade "";
    if ($$http_upgrade ~* ^websocket$$) {
        set $$certmesh_connection upgrade;
        set $$certmesh_upgrade websocket;
    }
    # A location with any proxy_set_header must repeat these, or clients can forge Remote-User.
    proxy_set_header Connection $$certmesh_connection;
    proxy_set_header Upgrade $$certmesh_upgrade;
    proxy_set_header Host $$http_host;
    proxy_set_header X-Real-IP $$remote_addr;
    proxy_set_header X-Forwarded-For $$remote_addr;
    proxy_set_header X-Forwarded-Host $$http_host;
    proxy_set_header X-Forwarded-Proto https;
    proxy_set_header Forwarded "";
    proxy_set_header Remote-User $user;
    proxy_set_header Remote_User "";
    location / {
$guard
$upstream
        proxy_http_version 1.1;
        proxy_cache off;
        proxy_intercept_errors off;
        proxy_request_buffering off;
        proxy_read_timeout 1h;
    }
    location = $status_path {
        add_header $header $revision always;
        add_header $client_header "$$remote_addr $$remote_port" always;
        return 204;
    }
    location @certmesh_refused {
$check_refusal
        types {}
        default_type text/plain;
        return 403 "$refusal\\n";
    }
}
"""
# nginx discards the body of an auth_request, so a refusal asks the check again for its page.
# Status 495 is for a certificate that nginx objects to even without a CA, such as an expired one.
_NGINX_CHECK = """\
    ssl_verify_client optional_no_ca;
    ssl_verify_depth 3;
    auth_request /.certmesh-check;
    auth_request_set $$certmesh_user $$upstream_http_remote_user;
    auth_request_set $$certmesh_verdict $$upstream_http_certmesh_check;
    error_page 495 =403 /.certmesh-check;
    location = /.certmesh-check {
        internal;
        auth_request off;
        proxy_pass http://$check_address/check/nginx/$check_list;
        proxy_method GET;
        proxy_cache off;
        proxy_intercept_errors off;
        proxy_pass_request_body off;
        proxy_pass_request_headers off;
        proxy_set_header Content-Length "";
        proxy_set_header X-Client-Cert $$ssl_client_escaped_cert;
        proxy_set_header Certmesh-Client "$$remote_addr $$remote_port";
        proxy_set_header Certmesh-Upgrade $$certmesh_upgrade;
    }"""
# The user's locations may have the variable, and nginx refuses one that is not defined.
_NGINX_NO_CHECK = '    set $$certmesh_user "";'
_NGINX_CHECK_REFUSAL = """\
        if ($certmesh_verdict) {
            rewrite ^ /.certmesh-check? last;
        }"""
# The first site on a port also gets the requests for addresses and unknown names.
_NGINX_GUARD = """\
        if ($$host !~ "^($name_pattern)$$") {
            add_header $header $stray always;
            return 421;
        }"""
_NGINX_REDIRECT = """\
server {
$listen_http
    server_name $names;
    location / {
$guard
        return 307 https://$$host$port$$request_uri;
    }
}
"""
# Only `route` keeps its order, so that no line of the user's comes before the refusal.
_CADDY = """\
$https_addresses {
$bind
	tls $place/fullchain.pem $place/key.pem$client_auth
	route {
		header $status_path $header $revision
		header $status_path $client_header "{remote_host} {remote_port}"
		respond $status_path 204
$access
		request_header -Remote-User
		request_header -Remote_User
$check
		handle {
			import $extras
			reverse_proxy $backend {
				header_up X-Real-IP {remote_host}
				header_up -Forwarded
				header_up $user
			}
		}
	}
}
"""
_CADDY_ACCESS = """\
		@certmesh_refused not remote_ip $networks
		respond @certmesh_refused "$refusal" 403"""
_CADDY_CLIENT_AUTH = """ {
		client_auth {
			mode request
		}
	}"""
_CADDY_CHECK = """\
		forward_auth $check_address {
			uri /check/caddy/$check_list
			header_up X-Client-Cert {http.request.tls.client.certificate_der_base64}
			header_up Certmesh-Client "{remote_host} {remote_port}"
			header_up Certmesh-Upgrade {http.request.header.Upgrade}
			header_up -Cookie
			copy_headers Remote-User
		}"""
# A client could have the copied header dropped, by naming it in `Connection`.
_CADDY_USER = "Remote-User {http.reverse_proxy.header.Remote-User}"
_CADDY_REDIRECT = """\
$http_addresses {
$bind_http
	redir https://{host}$port{uri} 307
}
"""


class Site(NamedTuple):
    """What a site does, with its paths as the proxy sees them.

    Attributes:
        networks: The networks that it admits, or none to admit everyone.
        public_port: The port that clients use, which a container may publish under another number.
        check: The address of the check that decides by the site's list, or "" for no list.
    """

    label: str
    names: tuple[str, ...]
    backend: str
    networks: tuple[str, ...]
    place: str
    public_port: int = HTTPS_PORT
    check: str = ""


def render_nginx(
    site: Site, extras: str, https: Sequence[str], http: Sequence[str], resolvers: Sequence[str]
) -> str:
    """Return a site that listens at these endpoints.

    With `resolvers`, nginx looks the backend up for each request. Otherwise it would refuse its
    whole configuration whenever that name does not resolve.
    """
    upstream = [f"proxy_pass http://{site.backend};"]
    if resolvers:
        upstream = [
            f"resolver {' '.join(resolvers)} valid=5s;",
            f"set $certmesh_backend {site.backend};",
            "proxy_pass http://$certmesh_backend;",
        ]
    access = [*(f"allow {one};" for one in site.networks), "deny all;"] if site.networks else []
    template = _NGINX.replace("$refusal", _REFUSAL % "$$remote_addr")
    template = template.replace("$check\n", f"{_NGINX_CHECK if site.check else _NGINX_NO_CHECK}\n")
    return _fill_in(
        template + (_NGINX_REDIRECT if http else ""),
        site,
        extras=extras,
        check_refusal=_NGINX_CHECK_REFUSAL if site.check else "",
        user="$certmesh_user" if site.check else '""',
        listen="\n".join(f"    listen {one} ssl;" for one in https),
        listen_http="\n".join(f"    listen {one};" for one in http),
        access="\n".join(f"    {line}" for line in access or ["allow all;"]),
        upstream="\n".join(f"        {line}" for line in upstream),
        guard=Template(_NGINX_GUARD).substitute(
            name_pattern="|".join(name.replace(".", "[.]") for name in site.names),
            header=STATUS_HEADER,
            stray=STRAY,
        ),
    )


def render_caddy(site: Site, extras: str, https: Sequence[str], http: Sequence[str] | None) -> str:
    """Return a site that binds these addresses, or all. Without `http`, it has no redirect."""
    access = _CADDY_ACCESS.replace("$refusal", _REFUSAL % "{remote_host}") if site.networks else ""
    template = _CADDY.replace("$access", access)
    template = template.replace("$check", _CADDY_CHECK if site.check else "")
    return _fill_in(
        template + ("" if http is None else _CADDY_REDIRECT),
        site,
        extras=extras,
        client_auth=_CADDY_CLIENT_AUTH if site.check else "",
        user=_CADDY_USER if site.check else "-Remote-User",
        https_addresses=", ".join(f"https://{name}" for name in site.names),
        http_addresses=", ".join(f"http://{name}" for name in site.names),
        bind=f"\tbind {' '.join(https)}" if https else "",
        bind_http=f"\tbind {' '.join(http)}" if http else "",
        networks=" ".join(site.networks),
    )


def _fill_in(template: str, site: Site, **values: str) -> str:
    text = Template(_HEADER + template).substitute(
        values,
        label=site.label,
        names=" ".join(site.names),
        backend=site.backend,
        place=site.place,
        check_address=site.check,
        check_list=SITE_PREFIX + site.label,
        port=format_port(site.public_port),
        status_path=STATUS_PATH,
        header=STATUS_HEADER,
        client_header=CLIENT_HEADER,
        revision=_REVISION,
    )
    return _add_revision(re.sub(r"\n+", "\n", text))


def read_endpoints(text: str) -> set[str]:
    """Return where a rendered nginx site listens."""
    return set(re.findall(r"(?m)^    listen ([^\s;]+)", text))


def replace_endpoints(text: str, https: Sequence[str], http: Sequence[str]) -> str:
    """Return a rendered nginx site as it would have been with these endpoints."""
    for endpoints, option in ((https, " ssl"), (http, "")):
        if lines := "".join(f"    listen {one}{option};\n" for one in endpoints):
            text = re.sub(rf"(?m)(^    listen \S+{option};\n)+", lines, text)
    return _add_revision(text.replace(read_revision(text), _REVISION))


def _add_revision(text: str) -> str:
    return text.replace(_REVISION, hashlib.sha256(text.encode()).hexdigest()[:16])


def read_revision(text: str) -> str:
    """Return the revision that a rendered site states, or "" for no site."""
    match = re.search(rf"{STATUS_HEADER} ([0-9a-f]{{16}})\b", text)
    return match[1] if match else ""


def is_unedited(text: str, label: str) -> bool:
    """Return whether this is a site as it was rendered for the service."""
    revision = read_revision(text)
    title = Template(_HEADER.splitlines(keepends=True)[0]).substitute(label=label)
    is_own = bool(revision) and text.startswith(title)
    return is_own and _add_revision(text.replace(revision, _REVISION)) == text


def read_names(text: str) -> tuple[str, ...]:
    match = re.search(r"(?m)^    server_name (.+);$|^(https://.+) \{$", text)
    names = (match[1] or match[2]) if match else ""
    return tuple(names.replace("https://", "").replace(",", "").split())


def asks_for_list(text: str) -> bool:
    """Return whether a part of a proxy's configuration asks the check for a site's list."""
    return bool(read_lists(text))


def read_lists(text: str) -> set[str]:
    """Return the services whose lists a part of a proxy's configuration asks for."""
    return set(re.findall(rf"/check/\w+/{SITE_PREFIX}([\w.-]+)", text))


def format_port(port: int) -> str:
    return "" if port == HTTPS_PORT else f":{port}"
