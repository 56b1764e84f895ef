"""`cert add --for` prints a whole sample only where it cannot disturb the server."""

import os
import re
import socket
import subprocess
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services import output, presets, setup_script
from broker.cli.context import CLIContext
from broker.common.deploy.service import ServiceDescription
from broker.common.host import distro, listeners
from broker.wire.certificates.deployments import DeploymentReport
from tests.support.services.stand_in_systemd import StandInSystemd

INCLUDES = {
    "nginx": "http { include sites/*; }",
    "apache": "<IfModule ssl_module>\nListen 443\n</IfModule>\nIncludeOptional sites/*.conf",
    "mosquitto": "include_dir sites",
}


@pytest.fixture(autouse=True)
def host_has_the_servers_directories(monkeypatch):
    monkeypatch.setattr(setup_script, "find_missing_directory", lambda _paths: None)


@pytest.fixture
def bound(monkeypatch):
    addresses = []
    monkeypatch.setattr(listeners, "list_addresses", lambda _port: addresses)
    return addresses


@pytest.fixture
def instruct(tmp_path, bound):  # noqa: ARG001 (hides this machine's ports)
    def build(program, site, *, name="wiki.lan", port=443, file="old.conf"):
        if site is not None:
            (tmp_path / "sites").mkdir()
            is_bare = program == "nginx" and "{" not in site
            (tmp_path / "sites" / file).write_text(f"server {{ {site}\n}}" if is_bare else site)
            (tmp_path / "main").write_text(INCLUDES.get(program, site))
        preset = replace(presets.load("debian")[program], config_file=str(tmp_path / "main"))
        config = ServiceDescription("web", place="/tls", probes=(f"tcp://127.0.0.1:{port}",))
        return preset.build_instructions(config, name.split())

    return build


@pytest.mark.parametrize(
    ("program", "site"),
    [
        ("nginx", "listen 80; # listen 443;\nlisten 8443; server_name old-wiki.lan; include main;"),
        ("apache", "<VirtualHost *:80>\n#ServerName wiki.lan"),
        ("haproxy", "bind :4430\nserver app 10.0.0.1:443"),
        ("mosquitto", "persistence true"),
    ],
)
def test_sample_for_a_free_port_and_name_publishes_nothing(instruct, program, site):
    printed = instruct(program, site)
    assert ("/tls/" in printed.setup, printed.settings) == (True, "")
    for harmful in ("/var/www", ":8080"):
        assert harmful not in printed.setup


@pytest.mark.parametrize(
    ("program", "site", "options"),
    [
        ("nginx", "server { listen 10.0.0.1:443 ssl; }", {}),
        ("nginx", "server_name old.lan\n  WIKI.lan;", {}),
        ("nginx", "server_name *.lan;", {}),
        ("nginx", "server_name git.apps.lan;", {"name": "*.apps.lan"}),
        ("nginx", "listen 8443;", {"file": "certmesh-web.conf"}),
        ("nginx", None, {}),
        ("apache", "<VirtualHost _default_:443>", {}),
        ("apache", "<VirtualHost *>", {}),
        ("apache", "ServerName wiki.lan:80", {}),
        ("apache", "", {"port": 8443}),
        ("haproxy", "  bind :80,:443 ssl crt /old.pem", {}),
        ("haproxy", "  bind :8443 ssl crt /tls/combined.pem", {}),
        ("mosquitto", "listener 1883 localhost", {}),
        ("mosquitto", "allow_anonymous true", {}),
    ],
)
def test_server_in_use_gets_only_the_certificate_settings(instruct, program, site, options):
    printed = instruct(program, site, **options)
    assert (printed.setup, "/tls/" in printed.settings) == ("", True)


def test_port_that_listens_on_one_address_gets_no_sample_and_is_probed_there(instruct, bound):
    bound.append(ip_address("127.0.0.9"))
    assert not instruct("haproxy", "").setup
    config = presets.load("debian")["nginx"].fill_in(ServiceDescription.start("web"))
    assert config.probes == ("tcp://127.0.0.9:443",)


def test_each_socket_that_shares_a_port_is_listed():
    with socket.create_server(("127.0.0.9", 0), reuse_port=True) as first:
        address = first.getsockname()
        with socket.create_server(address, reuse_port=True), socket.create_connection(address):
            assert listeners.list_addresses(address[1]).count(ip_address("127.0.0.9")) == 2


@pytest.fixture
def load_on(tmp_path, monkeypatch):
    def load(os_release):
        (tmp_path / "etc").mkdir()
        (tmp_path / "etc/os-release").write_text(os_release)
        monkeypatch.setattr(distro, "ROOT", tmp_path)
        return presets.load.__wrapped__()

    return load


def print_for(preset):
    config = ServiceDescription("web", place="/tls", probes=(preset.probe,))
    return replace(preset, config_file="").build_instructions(config, ["wiki.lan"])


@pytest.mark.parametrize("os_release", ["ID=fedora", 'ID="rocky"\nID_LIKE="rhel centos"'])
def test_red_hat_family_gets_nothing_of_debians(load_on, os_release):
    loaded = load_on(os_release)
    assert (loaded["apache"].unit, loaded["slapd"].user) == ("httpd", "ldap")
    assert "/etc/my.cnf.d/" in print_for(loaded["mariadb"]).setup
    printed = str([*map(print_for, loaded.values())])
    for foreign in ("apache2", "a2en", "/etc/mysql", "mosquitto/conf.d"):
        assert foreign not in printed
    assert distro.format_install_hint("polkit") == "dnf install polkit"


def test_derivative_of_ubuntu_gets_debians_commands(load_on):
    assert "a2ensite" in print_for(load_on("ID=linuxmint\nID_LIKE=ubuntu")["apache"]).setup


@pytest.mark.parametrize("os_release", ["ID=alpine", "ID=nixos", ""])
def test_other_distribution_gets_settings_without_commands(load_on, os_release):
    for name, preset in load_on(os_release).items():
        advice, setup, settings, *_ = print_for(preset)
        assert (bool(advice), setup, "/tls/" in settings) == (True, "", name != "proxmox")
    assert "apt" not in distro.format_install_hint("polkit") + distro.format_remove_hint("certmesh")


def test_commands_use_sudo_only_if_it_is_installed(tmp_path, monkeypatch):
    monkeypatch.setattr(presets, "TOOL_PATH", str(tmp_path))
    loaded = presets.load("debian")
    assert "sudo" not in str([*map(print_for, loaded.values())])
    assert print_for(loaded["postgresql"]).setup.startswith("sh ")
    (tmp_path / "sudo").touch(0o755)
    assert print_for(loaded["postgresql"]).setup.startswith("sudo ")


@pytest.mark.parametrize("name", ["mosquitto", "mariadb", "slapd"])
@pytest.mark.parametrize("label", ["new", "deployed", "configured", "foreign"])
def test_former_directory_is_kept_where_it_is_used_or_the_servers_is_missing(
    tmp_path, monkeypatch, name, label
):
    monkeypatch.setattr(presets, "_inspect_unit", lambda _name: None)
    preset = presets.load("debian")[name]
    own = tmp_path / preset.directory.format(label=label).lstrip("/")
    if label != "foreign":
        own.parents[1].mkdir(parents=True)
    (tmp_path / "deployed").mkdir()
    (tmp_path / "main").write_text(f"keyfile {tmp_path}/configured/key.pem")
    assert preset.former_directory == "/etc/ssl/certmesh/{label}"
    moved = {"former_directory": f"{tmp_path}/{{label}}", "config_file": f"{tmp_path}/main"}
    preset = replace(preset, directory=f"{tmp_path}{preset.directory}", **moved)
    place = preset.fill_in(ServiceDescription.start(label)).place
    assert place == str(own if label == "new" else tmp_path / label)


def run_shell(script):
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)


def paste(setup, directory):
    done = StandInSystemd(directory / "systemd").paste(setup)
    assert done.stdout.endswith("status 0\n"), done.stderr


@pytest.mark.parametrize(
    ("program", "file"),
    [
        ("nginx", "conf.d/certmesh-web.conf"),
        ("apache", "sites-available/certmesh-web.conf"),
        ("mosquitto", "conf.d/certmesh-web.conf"),
        ("haproxy", "main"),
    ],
)
def test_setup_that_is_pasted_again_keeps_the_users_edits(instruct_beside, tmp_path, program, file):
    path = tmp_path / file
    path.parent.mkdir(exist_ok=True)
    setup = instruct_beside(program, {}).setup
    paste(setup, tmp_path)
    assert "/tls/web/" in path.read_text()
    edited = path.read_text() + "mine\n"
    path.write_text(edited)
    paste(setup, tmp_path)
    assert path.read_text() == edited
    assert not instruct_beside(program, {}).setup


def test_new_sample_replaces_a_placeholder_only_until_that_is_edited(instruct_beside, tmp_path):
    path = tmp_path / "conf.d/certmesh-web.conf"
    path.parent.mkdir()
    paste(instruct_beside("nginx", {}).setup.replace("web.lan", "former.lan"), tmp_path)
    setup = instruct_beside("nginx", {}).setup
    paste(setup, tmp_path)
    assert "former.lan" not in path.read_text()
    path.write_text("mine")
    paste(setup, tmp_path)
    assert path.read_text() == "mine"


@pytest.mark.parametrize("own", [{}, {"pveproxy-ssl.pem": "chain", "pveproxy-ssl.key": "key"}])
def test_proxmox_replaces_the_owners_files_only_after_saving_them(tmp_path, own):
    live, backups = tmp_path / "live", tmp_path / "backups"
    live.mkdir()
    for name, text in own.items():
        (live / name).write_text(text)
    command = presets.load("debian")["proxmox"].command.format(directory="/tls", unit="pveproxy")
    script = f"""
    systemctl() {{ :; }}
    pvenode() {{ echo new | tee {live}/pveproxy-ssl.pem {live}/pveproxy-ssl.key; }}
    {command.replace("/var/backups", str(backups)).replace("/etc/pve/local", str(live))}
    """
    backups.touch()  # so nothing can be saved
    assert not run_shell(script).stdout
    backups.unlink()
    for _ in range(2):
        assert run_shell(script).stdout == "new\n"
    (saved,) = backups.iterdir()
    assert {file.name: file.read_text() for file in saved.iterdir()} == own
    assert saved.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("program", "site", "warns"),
    [
        ("nginx", "listen 443 ssl;\nserver_name wiki.lan;", False),
        ("nginx", "listen 443 ssl; server_name *.lan;", True),
        ("nginx", "listen 443 ssl default_server; server_name _;", False),
        ("nginx", "listen 443 ssl default_server; listen [::]:443 ssl;", True),
        ("apache", "<VirtualHost *:443>\nServerName wiki.lan\nSSLEngine on\n</VirtualHost>", False),
        ("nginx", "listen 80;\nserver_name wiki.lan;", False),
        ("nginx", None, True),
        ("apache", "<VirtualHost *:443>", True),
        ("apache", "<VirtualHost *:80>\nServerName wiki.lan", False),
    ],
)
def test_advice_keeps_the_default_site_of_a_port_in_use(instruct, program, site, warns):
    step = {"nginx": "default_server", "apache": "zz-web.conf"}[program]
    assert (step in instruct(program, site).advice) == warns


@pytest.mark.parametrize(
    ("site", "sockets", "expected"),
    [
        ("listen 80; server_name wiki.lan;", [], ["443"]),
        ("listen 192.0.2.1:443 ssl;", ["192.0.2.1"], ["192.0.2.1:443"]),
        ("listen *:443 ssl; listen 192.0.2.1:443 ssl;", ["0.0.0.0"], ["192.0.2.1:443", "443"]),  # noqa: S104
        (
            "listen 443;\nlisten [::]:443; # listen a:443;\nlisten 4430;",
            [],
            ["443", "[::]:443"],
        ),
        (None, ["2001:db8::1"], ["[2001:db8::1]:443"]),
    ],
)
def test_nginx_site_listens_where_the_other_sites_do(instruct, bound, site, sockets, expected):
    bound += map(ip_address, sockets)
    assert re.findall(r"listen (\S+) ssl;", instruct("nginx", site).site_lines) == expected


@pytest.fixture
def instruct_beside(tmp_path, bound, monkeypatch):
    """Instructions for a server with Debian's layout, which is running if it has sites."""
    monkeypatch.setattr(listeners, "has_ipv6_loopback", lambda: True)
    includes = "include conf.d/*.conf;\ninclude sites-enabled/*;"
    (tmp_path / "main").write_text(includes)

    def build(program, sites, label="web"):
        if program == "nginx":
            (tmp_path / "main").write_text(f"http {{ {includes} }}")
        for name, text in sites.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(text)
            bound.append(ip_address(0))
        moved = {"config_file": str(tmp_path / "main"), "config_dir": str(tmp_path)}
        preset = replace(presets.load("debian")[program], **moved)
        config = ServiceDescription(label, place=f"/tls/{label}", probes=(preset.probe,))
        return preset.build_instructions(config, [f"{label}.lan", f"*.{label}.lan"])

    return build


@pytest.mark.parametrize(
    ("program", "directory"), [("nginx", "conf.d"), ("apache", "sites-enabled")]
)
@pytest.mark.parametrize("label", ["before", "old", "web"])
@pytest.mark.parametrize("is_edited", [False, True])
def test_sample_displaces_only_an_unedited_placeholder(
    instruct_beside, program, directory, label, is_edited
):
    site = instruct_beside(program, {}, "old").setup.split("'EOF'")[1].split("EOF")[0]
    if is_edited:
        site = site.replace("# Replace", "include app;\n#")
    printed = instruct_beside(program, {f"{directory}/certmesh-old.conf": site}, label)
    assert bool(printed.setup) == (label == "web" or not is_edited)
    assert printed.settings


@pytest.mark.parametrize(
    ("file", "listen", "rest", "has_sample"),
    [
        ("sites-enabled/a", "443 ssl default_server", "server_name old.lan", True),
        ("sites-enabled/a", "443 ssl default_server", "ssl_reject_handshake on", True),
        ("sites-enabled/a", "443 ssl default_server", "server_name _; return 444", True),
        ("sites-enabled/a", "443 ssl default_server", "server_name _", False),
        ("sites-enabled/a", "443 ssl default_server", "server_name a; listen [::]:443 ssl", False),
        ("sites-enabled/a", "443 quic default_server", "server_name a; listen 443 ssl", False),
        ("sites-enabled/a", "443 ssl", "server_name old.lan", False),
        ("conf.d/z.conf", "443 ssl", "server_name old.lan", False),
        ("conf.d/a.conf", "443 ssl", "server_name old.lan", True),
        ("conf.d/a.conf", "443 ssl", "server_name old.lan; listen [::]:443 ssl", True),
        ("conf.d/a.conf", "443 ssl", "server_name web.lan", False),
        ("conf.d/a.conf", "443 ssl", "server_name old.lan web.*", False),
        ("conf.d/a.conf", "443 ssl", "server_name ~^w", False),
        ("conf.d/a.conf", "443 ssl", "proxy_pass stream", False),
        ("conf.d/a.conf", "443", "server_name old.lan", False),
        ("conf.d/a.conf", "443 ssl proxy_protocol", "server_name old.lan", False),
        ("conf.d/a.conf", "192.0.2.1:443 ssl", "server_name old.lan", False),
        ("conf.d/a.conf", "[::]:443 ssl ipv6only=off", "server_name old.lan", False),
    ],
)
def test_nginx_sample_joins_only_sites_that_keep_their_clients(
    instruct_beside, file, listen, rest, has_sample
):
    setup = instruct_beside("nginx", {file: f"server {{ listen {listen}; {rest}; }}"}).setup
    assert (bool(setup), "[::]" in setup) == (has_sample, has_sample and "[::]" in rest)


@pytest.mark.parametrize(
    ("change", "has_sample"),
    [
        (("", ""), True),
        (("*", "_default_"), True),
        (("*", "192.0.2.1"), False),
        ((":443", ""), False),
        (("ServerName old.lan", ""), False),
        (("old.lan", "old.lan\nServerAlias *"), False),
        (("SSLEngine on", ""), False),
        (("mod_ssl.c", "mod_php.c"), False),
    ],
)
def test_apache_sample_joins_only_sites_that_keep_their_clients(
    instruct_beside, change, has_sample
):
    site = "<VirtualHost *:443>\nServerName old.lan\nSSLEngine on\n</VirtualHost>"
    site = f"<IfModule mod_ssl.c>\n{site}\n</IfModule>".replace(*change)
    assert bool(instruct_beside("apache", {"sites-enabled/000.conf": site}).setup) == has_sample


def test_reason_says_which_name_already_has_a_site(instruct):
    reason = instruct("nginx", "server_name vault.lan;", name="new.lan vault.lan").reason
    assert "vault.lan" in reason.partition("old.conf")[0]


@pytest.mark.parametrize(
    ("site", "lacking"),
    [
        ("listen 192.0.2.1:443 ssl; server_name wiki.lan b.lan;", []),
        ("listen 443 ssl; server_name wiki.lan;", ["server_name b.lan;"]),
        ("listen 80; server_name wiki.lan b.lan;", ["listen 443 ssl;"]),
        ("listen 443 ssl; server_name _;", ["listen 443 ssl;", "server_name wiki.lan b.lan;"]),
    ],
)
def test_nginx_site_gets_only_the_lines_that_it_lacks(instruct, site, lacking):
    assert instruct("nginx", site, name="wiki.lan b.lan").site_lines.splitlines() == lacking


@pytest.mark.parametrize(("listen", "warns"), [("[::]:80", False), ("192.0.2.1:80", True)])
def test_site_on_one_address_is_not_opened_without_a_warning(instruct, listen, warns):
    advice = instruct("nginx", f"listen {listen}; server_name wiki.lan;").advice
    assert ("reachable" in advice) == warns


def test_traefik_reload_reaches_a_linked_directory(tmp_path):
    for name in ("etc", "sites"):
        (tmp_path / name).mkdir()
    (tmp_path / "etc/dynamic").symlink_to("../sites")
    (file := tmp_path / "sites/web.yml").write_text("keyFile: /tls/key.pem")
    os.utime(file, (0, 0))
    command = presets.load("debian")["traefik"].command.format(directory="/tls")
    run_shell(command.replace("/etc/traefik", f"{tmp_path}/etc"))
    assert file.stat().st_mtime > 0


@pytest.mark.parametrize("verbose", [False, True])
def test_steps_are_the_lines_to_paste_and_then_a_renewal(instruct, tmp_path, capsys, verbose):
    steps = instruct("nginx", "listen 80; server_name wiki.lan;")
    ctx = CLIContext(home_option=str(tmp_path), verbose=verbose)
    report = DeploymentReport("web", "installed", detail="no answer")
    service, config = SimpleNamespace(path=tmp_path), ServiceDescription("web")
    output.print_next_steps(ctx, service, config, report, "nginx", steps)
    out, err = capsys.readouterr()
    assert out == f"listen 443 ssl;\n{steps.settings}"
    assert err.endswith("cert renew web\n")
    assert ("old.conf" in err) == verbose


CADDY_TOPICS = {"client certificates", "copy", "reverse_proxy"}


@pytest.mark.parametrize(
    ("site", "topics"),
    [
        (":80 {\n file_server\n}", {"reverse_proxy"}),
        ('{\n debug\n}\nwiki.lan {\n respond "a } b"\n}\nold.lan {\n tls {\n }\n}', set()),
        ("https://Wiki.lan:443 {\n tls a b {\n client_auth {\n }\n }\n}", {"client certificates"}),
        ("old.lan,\nwiki.lan {\n tls internal\n}", {"copy"}),
        ("wiki.lan {\n import secure\n}", {"client certificates"}),
        ("import sites/*", CADDY_TOPICS),
        ("*.lan {\n}", CADDY_TOPICS),
        (":443 {\n}", CADDY_TOPICS),
        ("{$SITE} {\n}", CADDY_TOPICS),
        ("http://wiki.lan {\n}", CADDY_TOPICS),
        ("wiki.lan\ntls {\n client_auth {\n }\n}", CADDY_TOPICS),
        (None, CADDY_TOPICS),
    ],
)
def test_caddy_advice_fits_the_site(instruct, site, topics):
    advice = instruct("caddy", site).advice
    assert {topic for topic in CADDY_TOPICS if topic in advice} == topics


ROUTER = "http:\n  routers:\n    wiki:\n      rule: Host(`wiki.lan`)\n"
TRAEFIK_TOPICS = {"merge", "any certificate", "certResolver", "plain HTTP"}


@pytest.mark.parametrize(
    ("text", "topics"),
    [
        (ROUTER + "      tls: {}\n    old:\n      tls: {certResolver: le}", set()),
        (ROUTER + "    old:\n      tls: {}", {"plain HTTP"}),
        (ROUTER + "\n      tls:\n        certResolver: le", {"certResolver"}),
        (
            ROUTER + "      tls: {}\ntls:\n  certificates:\n  - certFile: a",
            {"merge", "any certificate"},
        ),
        (ROUTER + "      <<: *shared", {"certResolver", "plain HTTP"}),
        ("providers:\n  docker: {}", {"certResolver", "plain HTTP"}),
        (None, TRAEFIK_TOPICS),
    ],
)
def test_traefik_advice_fits_the_router(tmp_path, text, topics):
    if text:
        (tmp_path / "sites.yml").write_text(text)
    preset = replace(presets.load("debian")["traefik"], config_dir=str(tmp_path))
    advice = preset.build_instructions(ServiceDescription("web"), ["wiki.lan"]).advice
    assert {topic for topic in TRAEFIK_TOPICS if topic in advice} == topics


def test_advice_for_an_added_name_points_to_the_existing_site(instruct):
    steps = instruct("nginx", "listen 443 ssl; server_name wiki.lan;", name="docs.lan wiki.lan")
    assert ("wiki.lan" in steps.advice, "docs.lan" in steps.advice) == (True, False)


def test_nginx_is_not_told_to_listen_on_the_port_of_another_program(instruct, monkeypatch):
    sockets = {443: [ip_address(0)], 8443: [ip_address(0)]}
    monkeypatch.setattr(listeners, "list_addresses", lambda port: sockets.get(port, []))
    printed = instruct("nginx", "listen 80; server_name wiki.lan;")
    assert (printed.setup, printed.site_lines) == ("", "")
    assert printed.advice.text.endswith("cert edit web --probe 8444")


def test_advice_names_a_wildcard_instead_of_the_service(instruct):
    site = "listen 80; server_name *.apps.lan;"
    assert "*.apps.lan" in instruct("nginx", site, name="*.apps.lan").advice


@pytest.mark.parametrize(
    ("program", "text", "unrouted"),
    [
        ("caddy", "wiki.lan {\n}", ["docs.lan"]),
        ("caddy", "https://docs.lan {\n}", []),
        ("caddy", "import sites/*", []),
        ("nginx", "server_name wiki.lan; # docs.lan", ["docs.lan"]),
        ("nginx", "server_name *.lan;", []),
        ("mosquitto", "listener 8883", []),
    ],
)
def test_names_without_a_site_are_found(tmp_path, program, text, unrouted):
    (tmp_path / "main").write_text(text)
    preset = replace(presets.load("debian")[program], config_file=str(tmp_path / "main"))
    assert preset.list_names_without_site(["docs.lan", "192.0.2.1"]) == unrouted
