"""The text of an nginx site.

It passes WebSockets, but no other upgrade, because requests in an h2c tunnel would not be checked.
"""

import re
from collections.abc import Iterable, Sequence
from typing import override

from broker.common.proxy import templates
from broker.common.proxy.templates import Site, Template
from broker.wire.revocation.checks import NGINX_ADMITTED_STATUS

CHECK_PATH = "/.certmesh-check"
_PRINTED = """\
# nginx must read this after your other sites, or it could become the port's default_server.
# On Debian, save it as /etc/nginx/sites-enabled/zz-$name.conf.
# Any other server block for this name, also on port 80, is not protected. Remove or redirect it.
"""
_SERVER = """\
server {
$listen
    server_name $names;
    ssl_certificate $certificate;
    ssl_certificate_key $key;
    ssl_protocols TLSv1.2 TLSv1.3;
$include
    satisfy all;
$access
$guard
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
$identity
    location / {
$own_names
$upstream
        proxy_http_version 1.1;
        proxy_cache off;
        proxy_intercept_errors off;
        proxy_request_buffering off;
        proxy_read_timeout 1h;
    }
$status
    location @certmesh_refused {
$check_refusal
        types {}
        default_type text/plain;
        return 403$refusal;
    }
}
"""
# nginx discards the body of an auth_request, so a refusal asks the check again for its page.
# Status 495 is for a certificate that nginx objects to even without a CA, such as an expired one.
_GUARD = """\
    ssl_verify_client optional_no_ca;
    ssl_verify_depth 3;
    auth_request /.certmesh-check;
    auth_request_set $$certmesh_user $$upstream_http_remote_user;
    auth_request_set $$certmesh_verdict $$upstream_http_certmesh_check;
    error_page 495 =403 /.certmesh-refusal;
$decision
    location = /.certmesh-refusal {
$question
        proxy_intercept_errors off;
        auth_request off;
    }"""
# auth_request admits on any 2xx, and cannot test a header. The question is therefore asked as the
# error page of a 500, whose status replaces the answer's. Only the check's verdict changes that.
_DECISION = """\
    location = /.certmesh-check {
        internal;
        recursive_error_pages on;
        error_page 500 /.certmesh-question;
        return 500;
    }
    location = /.certmesh-question {
$question
        proxy_set_header $proof_header 1;
        proxy_set_header $client_header "${peer}_addr ${peer}_port";
        proxy_set_header $upgrade_header $$certmesh_upgrade;
        proxy_intercept_errors on;
        recursive_error_pages off;
        error_page 403 $admitted_status = @certmesh_answer;
    }
    location @certmesh_answer {
        if ($$upstream_http_certmesh_check = $admitted) {
            return 204;
        }
        return 403;
    }"""
_QUESTION = """\
        internal;
        proxy_pass http://$check$check_path;
        proxy_method GET;
        proxy_cache off;
        proxy_pass_request_body off;
        proxy_pass_request_headers off;
        proxy_set_header Content-Length "";
        proxy_set_header X-Client-Cert $$ssl_client_escaped_cert;"""
# The user's locations may have the variable, and nginx refuses one that is not defined.
_NO_GUARD = '    set $certmesh_user "";'
_CHECK_REFUSAL = """\
        if ($certmesh_verdict) {
            rewrite ^ /.certmesh-refusal? last;
        }"""
_STATUS = """\
    location = $status_path {
        add_header $status_header $revision always;
        add_header $client_header "$$remote_addr $$remote_port" always;
        return 204;
    }"""
# The first site on a port also gets the requests for addresses and unknown names.
_OWN_NAMES = """\
        if ($$host !~ "^($pattern)$$") {
            add_header $status_header $stray always;
            return 421;
        }"""
_REDIRECT = """\
server {
$listen
    server_name $names;
    location / {
$own_names
        return 307 https://$$host$public_port$$request_uri;
    }
}
"""


class NginxTemplate(Template):
    kind = "nginx"
    public_advice = "ssl_certificate and its key have certbot's paths; correct them if yours differ"

    @override
    def _render(self, site: Site) -> str:
        public = f"/etc/letsencrypt/live/{site.names[0]}"
        refusal = site.describe_refusal("$remote_addr")
        own_names = self._render_own_names(site) if site.is_written else ""
        text = self.fill_in(
            _SERVER if site.is_written else _PRINTED + _SERVER,
            site,
            name=site.names[0],
            listen=_indent(f"listen {one} ssl;" for one in site.https or [str(site.port)]),
            certificate=f"{site.place or public}/fullchain.pem",
            key=f"{site.place}/key.pem" if site.place else f"{public}/privkey.pem",
            include=f"    include {site.extras};" if site.is_written else "",
            access=_indent(_list_access_lines(site)),
            guard=self._render_guard(site) if site.check else _NO_GUARD,
            identity=_indent(list_identity_lines()),
            own_names=own_names,
            upstream=_indent(_list_upstream_lines(site), depth=2),
            status=self.fill_in(_STATUS, site) if site.is_written else "",
            check_refusal=_CHECK_REFUSAL if site.check else "",
            refusal=f' "{refusal}\\n"' if site.networks else "",
        )
        if site.http:
            listen = _indent(f"listen {one};" for one in site.http)
            text += self.fill_in(_REDIRECT, site, listen=listen, own_names=own_names)
        return text

    @override
    def render_repair(self, site: Site) -> str:
        removed = _indent(list_identity_lines()[2:])
        return f"# In place of location = {CHECK_PATH}:\n{self._render_decision(site)}\n{removed}\n"

    def _render_guard(self, site: Site) -> str:
        question = self.fill_in(_QUESTION, site)
        return self.fill_in(_GUARD, site, question=question, decision=self._render_decision(site))

    def _render_decision(self, site: Site) -> str:
        question = self.fill_in(_QUESTION, site)
        peer = "$realip_remote" if site.replaces_address else "$remote"
        status = str(NGINX_ADMITTED_STATUS)
        return self.fill_in(_DECISION, site, question=question, admitted_status=status, peer=peer)

    def _render_own_names(self, site: Site) -> str:
        pattern = "|".join(name.replace(".", "[.]") for name in site.names)
        return self.fill_in(_OWN_NAMES, site, pattern=pattern, stray=templates.STRAY)


def list_identity_lines() -> list[str]:
    """Return the lines that keep a client from saying who it is."""
    removed = ("Remote_User", *templates.IDENTITY_HEADERS)
    lines = [f'proxy_set_header {name} "";' for name in removed]
    return ["proxy_set_header Remote-User $certmesh_user;", *lines]


def _list_access_lines(site: Site) -> list[str]:
    """A printed site has none, so that any rule of the user's `http` block applies."""
    if site.networks:
        return [*(f"allow {network};" for network in site.networks), "deny all;"]
    return ["allow all;"] if site.is_written else []


def _list_upstream_lines(site: Site) -> list[str]:
    """Without resolvers, nginx refuses its whole configuration if the name does not resolve."""
    if not site.resolvers:
        return [f"proxy_pass http://{site.backend};"]
    return [
        f"resolver {' '.join(site.resolvers)} valid=5s;",
        f"set $certmesh_backend {site.backend};",
        "proxy_pass http://$certmesh_backend;",
    ]


def _indent(lines: Iterable[str], depth: int = 1) -> str:
    return "\n".join("    " * depth + line for line in lines)


def read_endpoints(text: str) -> set[str]:
    """Return where a rendered site listens."""
    return set(re.findall(r"(?m)^    listen ([^\s;]+)", text))


def replace_endpoints(text: str, https: Sequence[str], http: Sequence[str]) -> str:
    """Return a rendered site as it would have been with these endpoints."""
    for endpoints, option in ((https, " ssl"), (http, "")):
        if lines := "".join(f"    listen {one}{option};\n" for one in endpoints):
            text = re.sub(rf"(?m)(^    listen \S+{option};\n)+", lines, text)
    return templates.add_revision(text)
