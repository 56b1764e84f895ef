"""Run the web servers' ACME setups repeatedly, and beside the user's own configuration."""

import json
import os
import re
import shutil
import signal
import socket
import ssl
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml  # comes with schemathesis

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.support.services.third_party_programs import (
    find_program_or_skip_test,
    run_server_process,
    skip_if_shared_libraries_missing,
    wait_for_port,
)
from tests.system.services.acme_client_host import (
    AcmeClientHost,
    create_host,
    read_tree,
    run_invited_ca,
)

PORT = reserve_ports()
HTTPS, HTTP = PORT + 3, PORT + 4
NGINX_TEMPORARY_FILES = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def node() -> Iterator[RealNode]:
    with run_invited_ca(PORT) as created:
        yield created


@pytest.fixture
def host(node: RealNode) -> Iterator[AcmeClientHost]:
    with create_host(node) as created:
        yield created


@contextmanager
def run_caddy(
    host: AcmeClientHost, sites: str | None = None, version: str = "caddy"
) -> Iterator[Path]:
    """Start Caddy, with a new Caddyfile if `sites` is given, and let `systemctl` reload it.

    Before a restart, wait for its certificates. Debian's Caddy writes its storage in place, and
    cannot order with an empty account key, which a stop during that write could leave.
    """
    program, workdir = find_program_or_skip_test(version), host.workdir
    caddyfile, admin = workdir / "etc/caddy/Caddyfile", workdir / "admin.sock"
    if sites is not None:
        caddyfile.write_text(
            f"{{\n skip_install_trust\n admin unix/{admin}\n default_bind 127.0.0.1\n"
            f" http_port {HTTP}\n https_port {HTTPS}\n storage file_system {workdir}/caddy\n}}\n"
            + sites
        )
    admin.unlink(missing_ok=True)
    host.install_client_wrapper("caddy", program=version)
    reload = f"exec caddy reload --config {caddyfile} --force"
    host.add_script_to_path("systemctl", f'[ "$1" != reload ] || {reload}')
    command = [program, "run", "--config", str(caddyfile)]
    with run_server_process(
        ["env", f"HOME={workdir}", f"XDG_DATA_HOME={workdir}", *command], workdir / "log"
    ):
        eventually(admin.exists)
        try:
            yield caddyfile
        except AssertionError as error:
            error.add_note((workdir / "log").read_text())
            raise


def fetch(host: AcmeClientHost, name: str, port: int = HTTPS) -> str:
    """Return a site's response, or nothing if HTTPS does not present a certificate of the mesh."""
    trust = ssl.create_default_context(cafile=str(host.pool.home / "trust/ca.pem"))
    try:
        with (
            socket.create_connection(("127.0.0.1", port), 5) as plain,
            trust.wrap_socket(plain, server_hostname=name) if port == HTTPS else plain as wire,
        ):
            wire.sendall(f"GET / HTTP/1.0\r\nHost: {name}\r\n\r\n".encode())
            return wire.recv(4096).decode()
    except OSError:
        return ""


def fetch_certificate(host: AcmeClientHost, name: str) -> bytes | None:
    """Return the certificate that is served for `name`, if it is a valid one of the mesh."""
    trust = ssl.create_default_context(cafile=str(host.pool.home / "trust/ca.pem"))
    try:
        with (
            socket.create_connection(("127.0.0.1", HTTPS), 5) as plain,
            trust.wrap_socket(plain, server_hostname=name) as wire,
        ):
            return wire.getpeercert(binary_form=True)
    except OSError:
        return None


def wait_for_certificate(host: AcmeClientHost, name: str, old: bytes | None = None) -> bytes | None:
    eventually(lambda: fetch_certificate(host, name) not in {None, old}, within_s=60)
    return fetch_certificate(host, name)


def invite_caddy(host: AcmeClientHost, label: str, name: str) -> str:
    """Return a setup whose new sites answer by themselves, without a backend."""
    script = host.get_guest_invite_output("caddy", label, name)
    return script.replace("reverse_proxy localhost:8080", "respond new")


def test_caddy_gains_a_second_name_and_keeps_every_site(host: AcmeClientHost) -> None:
    own = "http://own.home.arpa {\n respond own\n}\nhttp://c2.home.arpa {\n respond plain\n}"
    with run_caddy(host, own) as caddyfile:
        host.run_shell_script("umask 027\n" + invite_caddy(host, "caddy", "c1.home.arpa"))
        site = caddyfile.parent / "certmesh-pool/c1.home.arpa.caddy"
        for path in (site, site.parent, host.workdir / "etc/ssl/certmesh-pool.pem"):
            assert path.stat().st_mode & stat.S_IROTH
        site.write_text(site.read_text().replace("respond new", "respond edited"))
        second = invite_caddy(host, "caddy", "c2.home.arpa")
        host.run_shell_script(second)
        before = read_tree(caddyfile.parent)
        host.run_shell_script(second)
        assert read_tree(caddyfile.parent) == before
        wait_for_certificate(host, "c1.home.arpa")
        wait_for_certificate(host, "c2.home.arpa")
    with run_caddy(host):
        eventually(lambda: fetch(host, "c1.home.arpa").endswith("edited"), within_s=60)
        eventually(lambda: fetch(host, "c2.home.arpa").endswith("new"), within_s=60)
        assert fetch(host, "own.home.arpa", HTTP).endswith("own")
        assert fetch(host, "c2.home.arpa", HTTP).endswith("plain")


def test_caddy_gains_a_name_beside_the_snippet_of_an_earlier_release(host: AcmeClientHost) -> None:
    first = invite_caddy(host, "old", "o1.home.arpa")
    host.run_shell_script(first[: first.index("\nEND\n")] + "\nEND\n)\n")
    settings = "\n".join(re.findall(r"^ {8}(?:dir|trusted_roots|eab) .*", first, re.MULTILINE))
    settings = settings.replace("/etc/caddy/", "/etc/ssl/")
    sites = f"(certmesh) {{\n tls {{\n issuer acme {{\n{settings}\n}}\n}}\n}}\n"
    with run_caddy(host, sites + "o1.home.arpa {\n import certmesh\n respond old\n}\n"):
        host.run_shell_script(invite_caddy(host, "old", "o2.home.arpa"))
        eventually(lambda: fetch(host, "o1.home.arpa").endswith("old"), within_s=60)
        eventually(lambda: fetch(host, "o2.home.arpa").endswith("new"), within_s=60)


def test_caddy_setup_that_does_not_load_is_undone(host: AcmeClientHost) -> None:
    """A site without braces must be the only one."""
    with run_caddy(host, "http://own.home.arpa\nrespond own\n") as caddyfile:
        before = read_tree(caddyfile.parent)
        result = host.try_shell_script(invite_caddy(host, "undone", "u.home.arpa"))
        assert result.returncode == 1
        assert "issuer acme {" in result.stderr
        assert read_tree(caddyfile.parent) == before


def test_caddy_site_of_the_user_gets_a_certificate_by_the_advised_line(
    host: AcmeClientHost,
) -> None:
    with run_caddy(host, "https://e.home.arpa {\n tls internal\n respond own\n}\n") as caddyfile:
        before, script = caddyfile.read_text(), invite_caddy(host, "existing", "e.home.arpa")
        result = host.try_shell_script(script)
        assert (result.returncode, caddyfile.read_text()) == (1, before)
        caddyfile.write_text(before.replace("tls internal", result.stderr.splitlines()[-1]))
        host.run_shell_script(script)
        wait_for_certificate(host, "e.home.arpa")
    with run_caddy(host):
        eventually(lambda: fetch(host, "e.home.arpa").endswith("own"), within_s=60)


def test_caddy_refuses_a_second_device_and_its_advice_works(host: AcmeClientHost) -> None:
    with run_caddy(host, "") as caddyfile:
        host.run_shell_script(invite_caddy(host, "one", "d1.home.arpa"))
        before = read_tree(caddyfile.parent)
        result = host.try_shell_script(invite_caddy(host, "two", "d2.home.arpa"))
        assert (result.returncode, read_tree(caddyfile.parent)) == (1, before)
        assert "certmesh device revoke two" in result.stderr
        host.pool.certmesh("device", "revoke", "two", "--yes")
        host.run_shell_script(invite_caddy(host, "one", "d2.home.arpa"))
        eventually(lambda: fetch(host, "d2.home.arpa"), within_s=60)


def test_caddy_renews_by_itself(host: AcmeClientHost) -> None:
    """Only Caddy's JSON can make a new certificate due."""
    with run_caddy(host, "") as caddyfile:
        host.run_shell_script(invite_caddy(host, "renews", "r.home.arpa"))
        first = wait_for_certificate(host, "r.home.arpa")
        config = json.loads(host.try_shell_script(f"caddy adapt --config {caddyfile}").stdout)
        for policy in config["apps"]["tls"]["automation"]["policies"]:
            policy["renewal_window_ratio"] = 1
        config["apps"]["tls"]["automation"]["renew_interval"] = "2s"
        (host.workdir / "due.json").write_text(json.dumps(config))
        host.run_shell_script(f"caddy reload --config {host.workdir}/due.json")
        wait_for_certificate(host, "r.home.arpa", first)


@pytest.mark.parametrize("version", ["caddy", "caddy-current"])
def test_caddy_advice_for_a_revoked_device_replaces_its_certificate(
    host: AcmeClientHost, version: str
) -> None:
    name = f"v-{version}.home.arpa"
    with run_caddy(host, "", version) as caddyfile:
        host.run_shell_script(invite_caddy(host, f"lost-{version}", name))
        revoked = wait_for_certificate(host, name)
        host.pool.certmesh("device", "revoke", f"lost-{version}", "--yes")
        script = invite_caddy(host, f"found-{version}", name)
        refused = host.try_shell_script(script)
        assert refused.returncode == 1
        storage = host.workdir / "caddy"
        (line,) = re.findall(r"^ +(eab .*)", refused.stderr, re.MULTILINE)
        snippet = caddyfile.parent / "certmesh-pool/tls"
        snippet.write_text(re.sub("eab .*", line, snippet.read_text()))
        half_done = host.try_shell_script(script)
        assert (half_done.returncode, f"{name}.crt" in half_done.stderr) == (1, True)
        for path in re.findall(r"/\.local/share/caddy/([\w./-]+)", refused.stderr):
            shutil.rmtree(storage / path)
    with run_caddy(host, version=version):
        host.run_shell_script(script)
        wait_for_certificate(host, name, revoked)


def write_traefik_config(host: AcmeClientHost, more: str = "") -> Path:
    config = host.workdir / "etc/traefik/traefik.yml"
    config.parent.mkdir(exist_ok=True)
    config.write_text(
        "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
        f"entryPoints:\n  web: {{address: '127.0.0.1:{HTTP}'}}\n"
        f"  websecure: {{address: '127.0.0.1:{HTTPS}'}}\n"
        f"ping: {{manualRouting: true}}\n{more}"
        f"providers: {{file: {{filename: {host.workdir}/routers.yml}}}}"
    )
    return config


@contextmanager
def run_traefik(host: AcmeClientHost, *names: str, version: str = "traefik") -> Iterator[None]:
    """Serve the user's own site, and these names with the printed resolver."""
    routers = {
        name.partition(".")[0]: {"rule": f"Host(`{name}`)", "service": "ping@internal"}
        | ({"tls": {"certResolver": "certmesh"}} if name in names else {})
        for name in ("own.home.arpa", *names)
    }
    (host.workdir / "routers.yml").write_text(yaml.safe_dump({"http": {"routers": routers}}))
    option = f"--configFile={host.workdir}/etc/traefik/traefik.yml"
    with run_server_process([find_program_or_skip_test(version), option], host.workdir / "log"):
        eventually(lambda: fetch(host, "own.home.arpa", HTTP).endswith("OK"))
        yield


def test_traefik_gains_a_second_name_keeps_its_site_and_renews(host: AcmeClientHost) -> None:
    config = write_traefik_config(host)
    host.run_invite_commands("traefik", "traefik", "t1.home.arpa")
    with run_traefik(host, "t1.home.arpa"):
        first = wait_for_certificate(host, "t1.home.arpa")
    before = config.read_text()
    host.run_invite_commands("traefik", "traefik", "t2.home.arpa")
    assert config.read_text() == before
    with run_traefik(host, "t1.home.arpa", "t2.home.arpa"):
        wait_for_certificate(host, "t2.home.arpa")
        assert fetch_certificate(host, "t1.home.arpa") == first
    # Traefik renews a certificate that it expects to last a year when four months remain.
    config.write_text(before.replace("certificatesDuration: 2160", "certificatesDuration: 8760"))
    with run_traefik(host, "t1.home.arpa"):
        wait_for_certificate(host, "t1.home.arpa", first)


def test_traefik_setup_fails_until_a_revoked_devices_storage_is_replaced(
    host: AcmeClientHost,
) -> None:
    config = write_traefik_config(host)
    host.run_invite_commands("traefik", "t-gone", "t5.home.arpa")
    with run_traefik(host, "t5.home.arpa", version="traefik-oldest"):
        revoked = wait_for_certificate(host, "t5.home.arpa")
        (storage,) = config.parent.glob("*.json")
        eventually(lambda: '"certificate"' in storage.read_text())
    host.pool.certmesh("device", "revoke", "t-gone", "--yes")
    script = host.get_guest_invite_output("traefik", "t-gone", "t5.home.arpa")
    advice = host.try_shell_script(script).stderr
    for setting in ("kid", "hmacEncoded", "storage"):
        assert host.try_shell_script(script).returncode == 1
        (line,) = re.findall(f" {setting}: .*", advice)
        config.write_text(re.sub(f" {setting}: .*", line, config.read_text()))
    host.run_shell_script(script)
    with run_traefik(host, "t5.home.arpa"):
        wait_for_certificate(host, "t5.home.arpa", revoked)


def test_traefik_with_its_own_resolver_gets_a_certificate_by_the_advice(
    host: AcmeClientHost,
) -> None:
    key = "certificatesResolvers:\n"
    server = f"caServer: 'https://127.0.0.1:{HTTP}', storage: {host.workdir}/own.json"
    config = write_traefik_config(host, f"{key}  own: {{acme: {{{server}, tlsChallenge: {{}}}}}}\n")
    before = config.read_text()
    script = host.get_guest_invite_output("traefik", "beside", "t3.home.arpa")
    result = host.try_shell_script(script)
    assert (result.returncode, config.read_text()) == (1, before)
    config.write_text(before.replace(key, result.stderr[result.stderr.index(key) :]))
    host.run_shell_script(script)
    with run_traefik(host, "t3.home.arpa"):
        wait_for_certificate(host, "t3.home.arpa")


def test_traefik_gets_a_new_file_only_if_it_is_not_configured_by_options(
    host: AcmeClientHost,
) -> None:
    """Traefik ignores its options once it finds a file."""
    host.install_client_wrapper("pgrep", f"--parent {os.getpid()}")
    script = host.get_guest_invite_output("traefik", "options", "t4.home.arpa")
    config = host.workdir / "etc/traefik/traefik.yml"
    options = ["--global.checkNewVersion=false", f"--entryPoints.web.address=127.0.0.1:{HTTP}"]
    with run_server_process([find_program_or_skip_test("traefik"), *options], host.workdir / "log"):
        eventually(lambda: fetch(host, "own.home.arpa", HTTP))
        result = host.try_shell_script(script)
    assert (result.returncode, config.exists()) == (1, False)
    assert "caServer:" in result.stderr
    host.run_shell_script(script)
    created = config.read_text()
    write_traefik_config(host, created)
    with run_traefik(host, "t4.home.arpa"):
        wait_for_certificate(host, "t4.home.arpa")


def install_apache(host: AcmeClientHost) -> Path:
    """Let the setup test its result with the real Apache, and return the main file."""
    program, workdir = find_program_or_skip_test("apache2"), host.workdir
    modules = Path(program).parents[1] / "lib/apache2/modules"
    skip_if_shared_libraries_missing(modules / "mod_md.so")
    names = ("mpm_event", "authz_core", "socache_shmcb", "ssl", "md")
    main = workdir / "apache2.conf"
    main.write_text(
        "".join(f"LoadModule {name}_module {modules}/mod_{name}.so\n" for name in names)
        + f"ServerRoot {workdir}\nPidFile pid\nErrorLog /dev/stderr\nServerName localhost\n"
        f"Listen 127.0.0.1:{HTTPS} https\nListen 127.0.0.1:{HTTP} http\n"
        f"MDPortMap http:{HTTP} https:{HTTPS}\nMDStoreDir md\nDefaultRuntimeDir {workdir}\n"
        "User nobody\nGroup nogroup\nIncludeOptional etc/apache2/sites-enabled/*.conf\n"
    )
    workdir.chmod(0o755)
    host.add_script_to_path("apache2ctl", f"exec {program} -t -f {main}")
    return main


def invite_apache(host: AcmeClientHost, label: str, name: str) -> str:
    return host.get_guest_invite_output("apache", label, name).replace("*:443>", f"*:{HTTPS}>")


def serve_next_certificate(host: AcmeClientHost, name: str, old: bytes | None) -> bytes | None:
    """Start Apache, and reload it as the nightly job does once it has a new certificate."""
    main = host.workdir / "apache2.conf"
    command = [find_program_or_skip_test("apache2"), "-D", "FOREGROUND", "-f", str(main)]
    with run_server_process(command, host.workdir / "log") as pid:
        eventually((host.workdir / f"md/staging/{name}/pubcert.pem").exists, within_s=60)
        os.kill(pid, signal.SIGUSR1)
        return wait_for_certificate(host, name, old)


def test_apache_renews_by_itself(host: AcmeClientHost) -> None:
    main = install_apache(host)
    host.run_shell_script(invite_apache(host, "renewing", "a1.home.arpa"))
    first = serve_next_certificate(host, "a1.home.arpa", None)
    main.write_text(f"{main.read_text()}MDRenewWindow 100d\n")
    serve_next_certificate(host, "a1.home.arpa", first)


def test_apache_setup_that_does_not_load_is_undone(host: AcmeClientHost) -> None:
    main = install_apache(host)
    main.write_text(re.sub("(?m)^(LoadModule md_|MD).*", "", main.read_text()))
    result = host.try_shell_script(invite_apache(host, "a", "a2.home.arpa"))
    assert result.returncode == 1
    assert "MDExternalAccountBinding" in result.stderr
    assert not [*host.workdir.glob("etc/apache2/sites-*/*")]


def test_apache_setup_is_undone_if_the_reload_stops_apache(host: AcmeClientHost) -> None:
    calls = host.workdir / "calls"
    host.add_script_to_path("systemctl", f'echo "$1" >>{calls}; [ "$1" != is-active ]')
    assert host.try_shell_script(invite_apache(host, "dies", "a4.home.arpa")).returncode == 1
    assert not [*host.workdir.glob("etc/apache2/sites-*/*")]
    assert calls.read_text().split()[-1] == "restart"


def test_apache_name_of_a_revoked_device_gets_a_certificate_by_the_advice(
    host: AcmeClientHost,
) -> None:
    install_apache(host)
    host.run_shell_script(invite_apache(host, "gone", "a3.home.arpa"))
    revoked = serve_next_certificate(host, "a3.home.arpa", None)
    host.pool.certmesh("device", "revoke", "gone", "--yes")
    script = invite_apache(host, "back", "a3.home.arpa")
    before = read_tree(host.workdir / "etc/apache2")
    result = host.try_shell_script(script)
    assert (result.returncode, read_tree(host.workdir / "etc/apache2")) == (1, before)
    (site,) = host.workdir.glob("etc/apache2/sites-available/*")
    (line,) = re.findall("MDExternalAccountBinding .*", result.stderr)
    site.write_text(re.sub("MDExternalAccountBinding .*", line, site.read_text()))
    (host.workdir / "etc/apache2/md").symlink_to(host.workdir / "md")
    half_done = host.try_shell_script(script)
    assert (half_done.returncode, "pubcert.pem" in half_done.stderr) == (1, True)
    (stored,) = re.findall(r"md/domains/\S+", result.stderr)
    shutil.rmtree(host.workdir / stored.replace("NAME", "a3.home.arpa"))
    host.run_shell_script(script)
    serve_next_certificate(host, "a3.home.arpa", revoked)


NGINX_WITHOUT_ACME = r"""
rm -rf "$copy"; cp -r "$original" "$copy"
find "$copy" -type f -exec sed -i -e '/^acme_issuer/,/^}/d' -e '/acme_certificate /d' \
  -e '/ssl_certificate_cache/d' -e "s,\$acme_certificate\(_key\)\?,$original/own.pem," {} +
exec "$nginx" -e stderr -c "$copy/nginx.conf" "$@"
"""
"""Runs the real nginx on a copy of its configuration without the directives of the ACME module,
which neither Debian nor conda-forge has."""


def install_nginx(host: AcmeClientHost, files: dict[str, str], *includes: str) -> Path:
    directory = host.workdir / "etc/nginx"
    (directory / "sites-enabled").mkdir()
    (host.workdir / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    host.run_shell_script(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own "
        f"-keyout - -out - >{directory}/own.pem"
    )
    lines = [f"{kind}_temp_path {host.workdir}/{kind};" for kind in NGINX_TEMPORARY_FILES]
    lines += [f"include {pattern};" for pattern in ("conf.d/*.conf", *includes)]
    main = f"pid {host.workdir}/pid; events {{}}\nhttp {{\naccess_log off;\n"
    for name, text in (files | {"nginx.conf": main + "\n".join(lines) + "\n}\n"}).items():
        (directory / name).write_text(text)
    paths = f"original={directory} copy={host.workdir}/copy"
    program = find_program_or_skip_test("nginx")
    host.add_script_to_path("nginx", f"{paths} nginx={program}{NGINX_WITHOUT_ACME}")
    return directory


def make_nginx_site(name: str) -> str:
    return (
        f"server {{ listen 127.0.0.1:{HTTPS} ssl; server_name {name}; return 200 own;\n"
        "ssl_certificate own.pem; ssl_certificate_key own.pem; }\n"
    )


def invite_nginx(host: AcmeClientHost, label: str, name: str) -> str:
    script = host.get_guest_invite_output("nginx", label, name)
    return script.replace("listen 443 ", f"listen 127.0.0.1:{HTTPS} ")


def test_nginx_setup_is_undone_without_the_module(host: AcmeClientHost) -> None:
    directory = install_nginx(host, {})
    host.install_client_wrapper("nginx", f"-e stderr -c {directory}/nginx.conf")
    before = read_tree(directory)
    result = host.try_shell_script(invite_nginx(host, "bare", "n0.home.arpa"))
    assert (result.returncode, read_tree(directory)) == (1, before)
    assert 'unknown directive "acme_issuer"' in result.stderr


def test_nginx_gains_a_second_name_and_keeps_edits(host: AcmeClientHost) -> None:
    directory = install_nginx(host, {"conf.d/own.conf": "resolver 127.0.0.2;\n"})
    host.run_shell_script(invite_nginx(host, "n", "n1.home.arpa"))
    (config,) = directory.glob("conf.d/*certmesh*")
    edited = config.read_text() + "# mine\n"
    config.write_text(edited)
    for _ in range(2):
        host.run_shell_script(invite_nginx(host, "n", "n2.home.arpa"))
    text = config.read_text()
    assert text.startswith(edited)
    assert re.findall(r"server_name (.*);", text) == ["n1.home.arpa", "n2.home.arpa"]
    assert re.findall(r"acme_(?:issuer|certificate) (\w+)", text) == ["certmesh"] * 3


def test_nginx_setup_is_undone_if_another_server_has_the_name(host: AcmeClientHost) -> None:
    directory = install_nginx(host, {"conf.d/own.conf": make_nginx_site("n3.home.arpa")})
    before = read_tree(directory)
    result = host.try_shell_script(invite_nginx(host, "taken", "n3.home.arpa"))
    assert (result.returncode, read_tree(directory)) == (1, before)
    assert "conflicting server name" in result.stderr
    assert "acme_certificate certmesh;" in result.stderr


def test_nginx_setup_fails_if_a_name_has_the_key_of_a_revoked_device(host: AcmeClientHost) -> None:
    directory = install_nginx(host, {})
    host.run_shell_script(invite_nginx(host, "before", "n4.home.arpa"))
    host.pool.certmesh("device", "revoke", "before", "--yes")
    before = read_tree(directory)
    result = host.try_shell_script(invite_nginx(host, "after", "n4.home.arpa"))
    assert (result.returncode, read_tree(directory)) == (1, before)
    assert "external_account_key" in result.stderr


def test_nginx_setup_fails_while_its_state_has_a_certificate_unknown_to_the_ca(
    host: AcmeClientHost,
) -> None:
    directory = install_nginx(host, {})
    script = invite_nginx(host, "state", "n6.home.arpa")
    host.run_shell_script(script)
    (state,) = re.findall("state_path (.*);", (directory / "conf.d/zz-certmesh.conf").read_text())
    Path(state).mkdir()
    shutil.copy(directory / "own.pem", f"{state}/n6.home.arpa.crt")
    refused = host.try_shell_script(script)
    assert (refused.returncode, f"Empty {state}" in refused.stderr) == (1, True), refused.stderr


@pytest.mark.parametrize("file", ["conf.d/default.conf", "sites-enabled/www"])
def test_nginx_site_of_the_user_remains_the_default(host: AcmeClientHost, file: str) -> None:
    includes = ["sites-enabled/*"] if file.startswith("sites") else []
    install_nginx(host, {file: make_nginx_site("own.lan")}, *includes)
    host.run_shell_script(invite_nginx(host, "last", "n5.home.arpa"))
    command = [str(host.workdir / "bin/nginx"), "-g", "daemon off;"]
    with run_server_process(command, host.workdir / "log"):
        wait_for_port(HTTPS, host.workdir / "log")
        answer = host.try_shell_script(f"curl -sk --noproxy '*' https://127.0.0.1:{HTTPS}/")
    assert answer.stdout == "own"
