"""Run the command-line clients' ACME setups repeatedly, and beside a certificate of another CA."""

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509

from tests.support.faults.real_node import RealNode
from tests.support.ports import reserve_ports
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.system.services.acme_client_host import (
    AcmeClientHost,
    create_host,
    read_tree,
    run_invited_ca,
)

PORT, OTHER_PORT = reserve_ports(), reserve_ports()
RECREATED_PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def node() -> Iterator[RealNode]:
    with run_invited_ca(PORT) as created:
        yield created


@pytest.fixture
def host(node: RealNode) -> Iterator[AcmeClientHost]:
    with create_host(node) as created:
        yield created


@pytest.fixture(scope="module")
def other_ca() -> Iterator[RealNode]:
    """Provide the CA that the user already has a certificate from."""
    with run_invited_ca(OTHER_PORT) as created:
        yield created


class Account(NamedTuple):
    kid: str
    key: str
    root: Path
    url: str = f"https://127.0.0.1:{OTHER_PORT + 2}/acme/directory"


def invite_elsewhere(other_ca: RealNode, name: str) -> Account:
    invited = other_ca.certmesh("device", "invite", name.partition(".")[0], "--name", name)
    return Account(invited["kid"], invited["key"], other_ca.home / "trust/ca.pem")


def check_renews_elsewhere(
    host: AcmeClientHost, other_ca: RealNode, command: str, chain: Path, name: str
) -> None:
    """Check that the user's own command still renews from the other CA."""
    before = chain.read_bytes()
    host.run_shell_script(command)
    assert chain.read_bytes() != before
    with create_host(other_ca) as other:
        other.verify_chain(chain, name)


def install_certbot(host: AcmeClientHost, program: str = "certbot") -> Path:
    home = host.workdir / "etc/letsencrypt"
    options = f"--config-dir {home} --work-dir {host.workdir}/w --logs-dir {host.workdir}/log"
    host.install_client_wrapper("certbot", options, program=program)
    return home


def install_dehydrated(host: AcmeClientHost) -> None:
    find_program_or_skip_test("curl")  # dehydrated is a shell script that needs curl and hexdump
    host.install_client_wrapper("hexdump")
    host.install_client_wrapper("dehydrated")


def install_uacme(host: AcmeClientHost) -> None:
    """Mount a private system trust store, because uacme can use no other."""
    store = host.workdir / "etc/ssl/certs/ca-certificates.crt"
    host.bind_mount_file("/etc/ssl/certs/ca-certificates.crt", store)
    host.add_script_to_path(
        "update-ca-certificates", f"cat {host.workdir}/usr/local/share/ca-certificates/* >{store}"
    )
    host.install_client_wrapper("uacme")


def add_names_and_renew(
    host: AcmeClientHost, client: str, chain: str, renewal: str, force: str, label: str = ""
) -> None:
    """Set up a device, add a name, repeat that, set up a second device, and renew the first."""
    label = label or client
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


@pytest.mark.parametrize(
    ("program", "version", "force"),
    [("lego", 4, "--days 999"), ("lego-current", 5, "--renew-force")],
)
def test_lego_gains_names_and_renews(
    host: AcmeClientHost, program: str, version: int, force: str
) -> None:
    host.install_client_wrapper("lego", program=program)
    chain = "etc/lego/certificates/{name}.crt"
    renewal = rf"^# with lego {version}:\n# (sudo .*)"
    add_names_and_renew(host, "lego", chain, renewal, f"{force} --no-random-sleep", f"l{version}")


@pytest.mark.parametrize("first", ["setup", "cron"])
def test_lego_5_renews_what_lego_4_ordered_once_the_setup_is_repeated(
    host: AcmeClientHost, first: str
) -> None:
    name = f"upgraded-{first}.home.arpa"
    script = host.get_guest_invite_output("lego", f"upgraded-{first}", name)
    (line,) = re.findall(r"^# with lego 5:\n# (.*)", script, re.MULTILINE)
    host.install_client_wrapper("lego")
    host.run_shell_script(script)
    host.install_client_wrapper("lego", program="lego-current")
    if first == "cron":
        assert host.try_shell_script(line).returncode != 0
    host.run_shell_script(script)
    before = read_chain(host, "lego", name)
    host.run_shell_script(f"{line} --renew-force --no-random-sleep")
    assert read_chain(host, "lego", name) != before


def test_certbot_gains_names_and_renews(host: AcmeClientHost) -> None:
    install_certbot(host)
    chain = "etc/letsencrypt/live/{name}/fullchain.pem"
    force = "--force-renewal --no-random-sleep-on-renew"
    add_names_and_renew(host, "certbot", chain, r"^# (sudo .*)", force)


def test_dehydrated_gains_names_and_renews_beside_the_users_configuration(
    host: AcmeClientHost,
) -> None:
    install_dehydrated(host)
    own = [host.workdir / "etc/dehydrated" / name for name in ("config", "domains.txt")]
    for path in own:
        path.write_text("# mine\n")
    chain = "var/lib/dehydrated/certmesh-pool-{label}/certs/{name}/fullchain.pem"
    add_names_and_renew(host, "dehydrated", chain, r"^# (sudo .* --cron)$", "--force")
    assert [path.read_text() for path in own] == ["# mine\n"] * 2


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
    workdir = host.workdir
    install_uacme(host)
    host.run_invite_commands("uacme", "u", "u1.home.arpa")
    script = host.get_guest_invite_output("uacme", "u", "u2.home.arpa")
    host.run_shell_script(script)
    host.run_invite_commands("uacme", "u-b", "u3.home.arpa")
    (other,) = workdir.glob("etc/ssl/uacme-certmesh-*/u3.home.arpa/cert.pem")
    host.verify_chain(other, "u3.home.arpa")
    (chain,) = workdir.glob("etc/ssl/uacme-certmesh-*/u1.home.arpa/cert.pem")
    before = chain.read_bytes()
    host.run_shell_script(script.splitlines()[-2][2:].replace(" issue ", " --force issue "))
    assert chain.read_bytes() != before
    host.verify_chain(chain, "u1.home.arpa", "u2.home.arpa")


@pytest.mark.parametrize(("label", "lineage"), [("same", "same.home.arpa"), ("named", "mine")])
def test_certbot_leaves_another_cas_certificate_for_the_same_name(
    host: AcmeClientHost, other_ca: RealNode, label: str, lineage: str
) -> None:
    home, name = install_certbot(host), f"{label}.home.arpa"
    own = invite_elsewhere(other_ca, name)
    (host.workdir / "etc/ssl/certs/ca-certificates.crt").write_bytes(own.root.read_bytes())
    (host.workdir / ".config/letsencrypt").mkdir(parents=True)
    (host.workdir / ".config/letsencrypt/cli.ini").write_text(
        f"authenticator = webroot\nwebroot-path = {host.workdir}\n"
    )
    host.run_shell_script(
        f"REQUESTS_CA_BUNDLE={own.root} certbot certonly -n --agree-tos -m ann@example.org "
        f"--server {own.url} --eab-kid {own.kid} --eab-hmac-key={own.key} "
        f"--cert-name {lineage} -d {name}"
    )
    chain, settings = home / f"live/{lineage}/fullchain.pem", home / f"renewal/{lineage}.conf"
    before = (chain.read_bytes(), settings.read_bytes())
    script = ""
    for names in ([name], [name, f"{label}2.home.arpa"]):
        script = host.get_guest_invite_output("certbot", label, *names)
        host.run_shell_script(script)
        assert (chain.read_bytes(), settings.read_bytes()) == before
        (new,) = set(home.glob("live/*/fullchain.pem")) - {chain}
        host.verify_chain(new, *names)
    (line,) = re.findall(r"^# (sudo .*)", script, re.MULTILINE)
    renewal = f"{line} --force-renewal --no-random-sleep-on-renew"
    check_renews_elsewhere(host, other_ca, renewal, chain, name)


def test_lego_leaves_another_cas_certificate_and_its_advice_works(
    host: AcmeClientHost, other_ca: RealNode
) -> None:
    host.install_client_wrapper("lego")
    home, name = host.workdir / "etc/lego", "mylego.home.arpa"
    own = invite_elsewhere(other_ca, name)
    lego = (
        f"LEGO_CA_CERTIFICATES={own.root} lego --path {home} -a -m ann@example.org -s {own.url} "
        f"--eab --kid {own.kid} --hmac {own.key} --http -d {name}"
    )
    host.run_shell_script(f"{lego} run")
    before = read_tree(home)
    host.run_invite_commands("lego", "newlego", "newlego.home.arpa")
    host.verify_chain(home / "certificates/newlego.home.arpa.crt", "newlego.home.arpa")
    script = host.get_guest_invite_output("lego", "mylego", name)
    assert host.try_shell_script(script).returncode == 1
    host.run_shell_script(script.replace(str(home), f"{home}-mesh"))
    host.verify_chain(host.workdir / f"etc/lego-mesh/certificates/{name}.crt", name)
    assert before.items() <= read_tree(home).items()
    renewal = f"{lego} renew --days 999 --no-random-sleep"
    check_renews_elsewhere(host, other_ca, renewal, home / f"certificates/{name}.crt", name)


def test_acme_sh_leaves_another_cas_certificate_for_the_same_name(
    host: AcmeClientHost, other_ca: RealNode
) -> None:
    find_program_or_skip_test("curl")
    host.install_client_wrapper("acme.sh")
    home, name = host.workdir / ".acme.sh", "mysh.home.arpa"
    own = invite_elsewhere(other_ca, name)
    server = f"--server {own.url} --ca-bundle {own.root}"
    host.run_shell_script(
        f"acme.sh --register-account {server} --eab-kid {own.kid} --eab-hmac-key {own.key}\n"
        f"acme.sh --issue {server} --webroot {host.workdir} -d {name}"
    )
    before = read_tree(home)
    host.run_invite_commands("acme.sh", "mysh", name)
    assert read_tree(home) == before
    chain = f"{name}_ecc/fullchain.cer"
    host.verify_chain(host.workdir / ".acme.sh-certmesh-pool" / chain, name)
    check_renews_elsewhere(host, other_ca, "acme.sh --cron --force", home / chain, name)


def test_dehydrated_leaves_another_cas_certificate_for_the_same_name(
    host: AcmeClientHost, other_ca: RealNode
) -> None:
    install_dehydrated(host)
    home, name = host.workdir / "etc/dehydrated", "myd.home.arpa"
    own = invite_elsewhere(other_ca, name)
    (home / "domains.txt").write_text(f"{name}\n")
    (home / "config").write_text(
        f"CA={own.url}\nCURL_OPTS='--cacert {own.root}'\nEAB_KID={own.kid}\n"
        f"EAB_HMAC_KEY={own.key}\nKEYSIZE=2048\nBASEDIR={home}\nWELLKNOWN={home}\n"
    )
    command = f"dehydrated --config {home}/config --accept-terms --cron --force"
    host.run_shell_script(command)
    before = read_tree(home)
    host.run_invite_commands("dehydrated", "myd", name)
    assert before.items() <= read_tree(home).items()
    chain = f"certs/{name}/fullchain.pem"
    host.verify_chain(host.workdir / "var/lib/dehydrated/certmesh-pool-myd" / chain, name)
    check_renews_elsewhere(host, other_ca, command, home / chain, name)


def test_uacme_leaves_another_cas_certificate_for_the_same_name(
    host: AcmeClientHost, other_ca: RealNode
) -> None:
    install_uacme(host)
    home, name = host.workdir / "etc/ssl/uacme", "myu.home.arpa"
    own = invite_elsewhere(other_ca, name)
    uacme = f"uacme -y -t EC -c {home} -a {own.url}"
    host.run_shell_script(
        f"cp {own.root} {host.workdir}/usr/local/share/ca-certificates; update-ca-certificates\n"
        f"{uacme} -e {own.kid}:{own.key} new; {uacme} issue {name}"
    )
    before = read_tree(home)
    host.run_invite_commands("uacme", "myu", name)
    assert read_tree(home) == before
    (new,) = host.workdir.glob(f"etc/ssl/uacme-certmesh-*/{name}/cert.pem")
    host.verify_chain(new, name)
    renewal = f"{uacme} --force issue {name}"
    check_renews_elsewhere(host, other_ca, renewal, home / name / "cert.pem", name)


CHAINS = {
    "certbot": "etc/letsencrypt/live/{name}/fullchain.pem",
    "lego": "etc/lego/certificates/{name}.crt",
    "dehydrated": "var/lib/dehydrated/certmesh-pool-*/certs/{name}/fullchain.pem",
    "acme.sh": ".acme.sh-certmesh-pool*/{name}_ecc/fullchain.cer",
    "uacme": "etc/ssl/uacme-certmesh-*/{name}/cert.pem",
}
SECOND_VERSIONS = ("certbot-oldest", "lego-current", "dehydrated-current", "acme.sh-current")


def install(host: AcmeClientHost, program: str) -> str:
    """Install one version of a client, and return the client's name."""
    client = program.partition("-")[0]
    find_program_or_skip_test("curl")
    if client == "certbot":
        install_certbot(host, program)
    elif client == "uacme":
        install_uacme(host)
    else:
        host.install_client_wrapper("hexdump")
        host.install_client_wrapper(client, program=program)
    return client


def read_chain(host: AcmeClientHost, client: str, name: str) -> bytes:
    (path,) = host.workdir.glob(CHAINS[client].format(name=name))
    host.verify_chain(path, name)
    return path.read_bytes()


def set_up_again(host: AcmeClientHost, client: str, label: str, name: str) -> str:
    """Run the setup for a new key. That of uacme has new paths, and says what to delete."""
    script = host.get_guest_invite_output(client, label, name)
    if client == "uacme":
        refused = host.try_shell_script(script)
        assert refused.returncode == 1
        (old,) = re.findall(r"and delete (\S+)", refused.stderr)
        shutil.rmtree(old)
    host.run_shell_script(script)
    return script


@pytest.mark.parametrize("program", [*CHAINS, *SECOND_VERSIONS])
def test_device_that_is_invited_again_replaces_its_revoked_certificate_once(
    host: AcmeClientHost, program: str
) -> None:
    client = install(host, program)
    label = f"again-{program.replace('.', '')}"
    name = f"{label}.home.arpa"
    outdated = host.get_guest_invite_output(client, label, name)
    host.run_shell_script(outdated)
    revoked = read_chain(host, client, name)
    host.pool.certmesh("device", "revoke", label, "--yes")
    assert host.try_shell_script(outdated).returncode != 0
    script = set_up_again(host, client, label, name)
    replaced = read_chain(host, client, name)
    assert replaced != revoked
    host.run_shell_script(script)
    assert read_chain(host, client, name) == replaced
    if client == "certbot":
        assert len([*host.workdir.glob("etc/letsencrypt/accounts/**/regr.json")]) == 1
        (line,) = re.findall(r"^# (sudo .*)", script, re.MULTILINE)
        host.run_shell_script(f"{line} --force-renewal --no-random-sleep-on-renew")


def test_clients_replace_the_certificates_of_an_earlier_mesh_at_the_same_address() -> None:
    programs = ("certbot-oldest", "lego", "dehydrated", "acme.sh", "uacme")
    with ExitStack() as stack:
        with run_invited_ca(RECREATED_PORT) as earlier:
            hosts = {program: stack.enter_context(create_host(earlier)) for program in programs}
            for number, (program, host) in enumerate(hosts.items()):
                client = install(host, program)
                host.run_invite_commands(client, f"d{number}", f"d{number}.home.arpa")
        with run_invited_ca(RECREATED_PORT) as later:
            for number, (program, host) in enumerate(hosts.items()):
                host.pool = later
                client = install(host, program)
                set_up_again(host, client, f"d{number}", f"d{number}.home.arpa")
                read_chain(host, client, f"d{number}.home.arpa")


def test_certbot_setup_fails_until_a_revoked_certificate_with_other_names_is_deleted(
    host: AcmeClientHost,
) -> None:
    install_certbot(host)
    host.run_invite_commands("certbot", "renamed", "former.home.arpa")
    host.pool.certmesh("device", "revoke", "renamed", "--yes")
    script = host.get_guest_invite_output("certbot", "renamed", "latter.home.arpa")
    refused = host.try_shell_script(script)
    assert refused.returncode == 1
    (command,) = re.findall("certbot delete .*", refused.stderr)
    host.run_shell_script(f"{command} -n")
    host.run_shell_script(script)


def test_certbot_orders_an_ip_address_if_its_version_can(host: AcmeClientHost) -> None:
    script = host.get_guest_invite_output("certbot", "address", "10.1.2.3")
    install_certbot(host, "certbot-oldest")
    refused = host.try_shell_script(script)
    assert (refused.returncode, "5.3" in refused.stderr) == (1, True)
    home = install_certbot(host)
    host.run_shell_script(script)
    leaf = x509.load_pem_x509_certificate((home / "live/10.1.2.3/cert.pem").read_bytes())
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names] == ["10.1.2.3"]
