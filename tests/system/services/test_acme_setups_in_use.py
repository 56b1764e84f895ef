"""Run the printed ACME setups repeatedly, and beside a configuration that the user already has."""

import re
import shutil
import socket
import ssl
import stat
import tempfile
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
)
from tests.system.services.acme_client_host import AcmeClientHost

PORT = reserve_ports()
ACME_PORT, HTTPS, HTTP = PORT + 2, PORT + 3, PORT + 4
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def node() -> Iterator[RealNode]:
    """Provide a running node that accepts only invited ACME clients."""
    created = RealNode.create(PORT)
    try:
        created.certmesh("up")
        eventually(created.is_status_ok)
        created.certmesh("acme", "enable", "--port", str(ACME_PORT), "--mode", "invited")
        yield created
    finally:
        created.stop_and_delete()


@pytest.fixture
def host(node: RealNode) -> Iterator[AcmeClientHost]:
    workdir = Path(tempfile.mkdtemp(prefix="cma-", dir="/tmp"))
    yield AcmeClientHost(workdir, node)
    shutil.rmtree(workdir, ignore_errors=True)


@contextmanager
def run_caddy(host: AcmeClientHost, sites: str | None = None) -> Iterator[Path]:
    """Start Caddy, with a new Caddyfile if `sites` is given, and let `systemctl` reload it."""
    program, workdir = find_program_or_skip_test("caddy"), host.workdir
    caddyfile, admin = workdir / "etc/caddy/Caddyfile", workdir / "admin.sock"
    if sites is not None:
        caddyfile.write_text(
            f"{{\n skip_install_trust\n admin unix/{admin}\n default_bind 127.0.0.1\n"
            f" http_port {HTTP}\n https_port {HTTPS}\n storage file_system {workdir}/caddy\n}}\n"
            + sites
        )
    admin.unlink(missing_ok=True)
    host.install_client_wrapper("caddy")
    host.add_script_to_path("systemctl", f"exec caddy reload --config {caddyfile} --force")
    command = [program, "run", "--config", str(caddyfile)]
    with run_server_process(
        ["env", f"HOME={workdir}", f"XDG_DATA_HOME={workdir}", *command], workdir / "log"
    ):
        eventually(admin.exists)
        yield caddyfile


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


def invite_caddy(host: AcmeClientHost, label: str, name: str) -> str:
    """Return a setup whose new sites answer by themselves, without a backend."""
    script = host.get_guest_invite_output("caddy", label, name)
    return script.replace("reverse_proxy localhost:8080", "respond new")


def read_tree(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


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
    with run_caddy(host):
        eventually(lambda: fetch(host, "c1.home.arpa").endswith("edited"), within_s=60)
        eventually(lambda: fetch(host, "c2.home.arpa").endswith("new"), within_s=60)
        assert fetch(host, "own.home.arpa", HTTP).endswith("own")
        assert fetch(host, "c2.home.arpa", HTTP).endswith("plain")


def test_caddy_gains_a_name_beside_the_snippet_of_an_earlier_release(host: AcmeClientHost) -> None:
    first = invite_caddy(host, "old", "o1.home.arpa")
    host.run_shell_script(first[: first.index("\nEND\n")] + "\nEND\n")
    settings = "\n".join(re.findall(r"^ {8}(?:dir|trusted_roots|eab) .*", first, re.MULTILINE))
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


def add_names_and_renew(
    host: AcmeClientHost, client: str, chain: str, renewal: str, force: str
) -> None:
    """Set up a device, add a name, repeat that, set up a second device, and renew the first."""
    label = client.replace(".", "")
    first, second, other = (f"{label}{number}.home.arpa" for number in (1, 2, 3))
    host.run_invite_commands(client, label, first)
    script = host.get_guest_invite_output(client, label, second)
    host.run_shell_script(script)
    host.run_shell_script(script)
    host.run_invite_commands(client, f"{label}-b", other)
    host.verify_chain(host.workdir / chain.format(label=f"{label}-b", name=other), other)
    path = host.workdir / chain.format(label=label, name=first)
    before = path.read_bytes()
    (line,) = re.findall(renewal, script, re.MULTILINE)
    host.run_shell_script(f"{line} {force}")
    assert path.read_bytes() != before
    host.verify_chain(path, first, second)


def test_lego_gains_names_and_renews(host: AcmeClientHost) -> None:
    host.install_client_wrapper("lego")
    chain = "etc/lego/certificates/{name}.crt"
    add_names_and_renew(host, "lego", chain, r"^# (sudo .*)", "--days 999 --no-random-sleep")


def test_certbot_gains_names_and_renews(host: AcmeClientHost) -> None:
    workdir = host.workdir
    host.install_client_wrapper(
        "certbot",
        f"--config-dir {workdir}/etc/letsencrypt --work-dir {workdir}/w --logs-dir {workdir}/log",
    )
    chain = "etc/letsencrypt/live/{name}/fullchain.pem"
    force = "--force-renewal --no-random-sleep-on-renew"
    add_names_and_renew(host, "certbot", chain, r"^# (sudo .*)", force)


def test_dehydrated_gains_names_and_renews_beside_the_users_configuration(
    host: AcmeClientHost,
) -> None:
    find_program_or_skip_test("curl")  # dehydrated is a shell script that needs curl and hexdump
    host.install_client_wrapper("hexdump")
    host.install_client_wrapper("dehydrated")
    own = [host.workdir / "etc/dehydrated" / name for name in ("config", "domains.txt")]
    for path in own:
        path.write_text("# mine\n")
    chain = "var/lib/dehydrated/certmesh-pool-{label}/certs/{name}/fullchain.pem"
    add_names_and_renew(host, "dehydrated", chain, r"^(sudo .* --cron)$", "--force")
    assert [path.read_text() for path in own] == ["# mine\n"] * 2


def test_traefik_setup_adds_its_resolver_once_and_keeps_other_resolvers(
    host: AcmeClientHost,
) -> None:
    script = host.get_guest_invite_output("traefik", "traefik", "t.home.arpa")
    config = host.workdir / "etc/traefik/traefik.yml"
    config.parent.mkdir()
    config.write_text("log: {level: INFO}")
    host.run_shell_script(script)
    before = config.read_text()
    assert set(yaml.safe_load(before)) == {"log", "certificatesResolvers"}
    host.run_shell_script(script)
    assert config.read_text() == before
    own = "certificatesResolvers:\n  public: {}\n"
    config.write_text(own)
    result = host.try_shell_script(script)
    assert (result.returncode, config.read_text()) == (1, own)
    assert "caServer:" in result.stderr


def test_apache_setup_that_does_not_load_is_undone(host: AcmeClientHost) -> None:
    host.add_script_to_path("apache2ctl", "exit 1")
    result = host.try_shell_script(host.get_guest_invite_output("apache", "a", "a.home.arpa"))
    assert result.returncode == 1
    assert "MDExternalAccountBinding" in result.stderr
    assert not [*host.workdir.glob("etc/apache2/sites-*/*")]


def test_nginx_setup_keeps_edits_and_is_undone_without_the_module(host: AcmeClientHost) -> None:
    """The ACME module cannot be installed, so a stub stands in for an nginx that has it."""
    directory = host.workdir / "etc/nginx"
    config = directory / "conf.d/certmesh.conf"
    (host.workdir / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    (directory / "nginx.conf").write_text(
        f"pid {directory}/pid; events {{}} http {{ include {directory}/conf.d/*.conf; }}"
    )
    host.install_client_wrapper("nginx", f"-e stderr -c {directory}/nginx.conf")
    result = host.try_shell_script(host.get_guest_invite_output("nginx", "n", "n1.home.arpa"))
    assert result.returncode == 1
    assert 'unknown directive "acme_issuer"' in result.stderr
    assert not [*config.parent.iterdir()]

    host.add_script_to_path("nginx", "exit 0")
    host.run_invite_commands("nginx", "n", "n1.home.arpa")
    edited = config.read_text() + "# mine\n"
    config.write_text(edited)
    for _ in range(2):
        host.run_invite_commands("nginx", "n", "n2.home.arpa")
    text = config.read_text()
    assert text.startswith(edited)
    assert re.findall(r"server_name (.*);", text) == ["n1.home.arpa", "n2.home.arpa"]
    assert re.findall(r"acme_(?:issuer|certificate) (\w+)", text) == ["certmesh"] * 3


def test_acme_sh_gains_names_and_renews(host: AcmeClientHost) -> None:
    find_program_or_skip_test("curl")
    host.install_client_wrapper("acme.sh")
    host.run_invite_commands("acme.sh", "sh", "sh2.home.arpa")
    second = host.try_shell_script(host.get_guest_invite_output("acme.sh", "sh", "sh1.home.arpa"))
    assert second.returncode == 0, second.stderr
    host.run_invite_commands("acme.sh", "sh-b", "sh3.home.arpa")
    (other,) = host.workdir.glob(".acme.sh-certmesh-pool-*/sh3.home.arpa_ecc/fullchain.cer")
    host.verify_chain(other, "sh3.home.arpa")
    chain = host.workdir / ".acme.sh-certmesh-pool/sh2.home.arpa_ecc/fullchain.cer"
    before = chain.read_bytes()
    host.run_shell_script(f"{second.stdout.splitlines()[-1]} --force")
    assert chain.read_bytes() != before
    host.verify_chain(chain, "sh1.home.arpa", "sh2.home.arpa")


def test_uacme_gains_names_and_renews(host: AcmeClientHost) -> None:
    """The test mounts a private system trust store, because uacme can use no other."""
    workdir = host.workdir
    store = workdir / "etc/ssl/certs/ca-certificates.crt"
    host.bind_mount_file("/etc/ssl/certs/ca-certificates.crt", store)
    host.add_script_to_path(
        "update-ca-certificates", f"cat {workdir}/usr/local/share/ca-certificates/* >{store}"
    )
    host.install_client_wrapper("uacme")
    host.run_invite_commands("uacme", "u", "u1.home.arpa")
    script = host.get_guest_invite_output("uacme", "u", "u2.home.arpa")
    host.run_shell_script(script)
    host.run_invite_commands("uacme", "u-b", "u3.home.arpa")
    (other,) = workdir.glob("etc/ssl/uacme-certmesh-*/u3.home.arpa/cert.pem")
    host.verify_chain(other, "u3.home.arpa")
    (chain,) = workdir.glob("etc/ssl/uacme-certmesh-*/u1.home.arpa/cert.pem")
    before = chain.read_bytes()
    host.run_shell_script(script.splitlines()[-1].replace(" issue ", " --force issue "))
    assert chain.read_bytes() != before
    host.verify_chain(chain, "u1.home.arpa", "u2.home.arpa")
