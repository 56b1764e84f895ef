"""The CA outlives its machines, on packaged nodes with default timers and only mDNS.

Every host runs sshd, and a site behind Caddy and the revocation check.
"""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.documented_commands import parse_documented_commands
from tests.support.lab.host import ROOT
from tests.support.packaging.debian_package import (
    build_package,
    install_certmesh,
    needs_debian_host,
)
from tests.support.polling import eventually
from tests.system.packaging.debian_host import boot_host, install_debian_packages, run_json
from tests.system.packaging.lan import NETWORK, open_lan

pytestmark = [pytest.mark.timeout(1500), *needs_debian_host, pytest.mark.long]

NEW_NETWORK = "10.78.0"
HEAL_S = 120
"""How long the manual allows a mesh to follow new addresses."""
PASSPHRASE = "correct horse battery staple"
CADDYFILE = b'{\n skip_install_trust\n}\nhttp://:2283 {\n respond "hello"\n}\n'
RENUMBER = (
    "ip addr flush dev eth0; ip addr add {}/24 dev eth0; ip route replace 224.0.0.0/4 dev eth0"
)
FETCH = """curl -s --noproxy '*' --max-time 10 -o /dev/null -w '%{http_code}' --cert "$1/$2.pem" \
    --cacert "$1/root.pem" --capath /nonexistent --resolve "$3:443:$4" "https://$3/" """
SSH = (
    "ssh -i /root/ann -o BatchMode=yes -o StrictHostKeyChecking=yes -o HostKeyAlias={} {} hostname"
)
TRUST_DOMAINS = "certmesh ssh enable --yes >&2; cat /etc/ssh/ssh_config.d/*certmesh*"


class Home:
    """The machines of a LAN, and devices that trust only the first root."""

    def __init__(self, directory, stack):
        (directory / "hosts").write_text("127.0.0.1 localhost\n")
        self.directory, self._stack = directory, stack
        self.lan = stack.enter_context(open_lan(directory / "hosts"))
        self.hosts, self.addresses, self._network, self._machines = {}, {}, NETWORK, 0

    def sh(self, name, script, given=""):
        return self.hosts[name].check_output("sh", "-ec", script, given=given.encode())

    def ask(self, name, line):
        return run_json(self.hosts[name], "certmesh", *line.split())

    def add_machine(self, name, *packages):
        self._machines += 1
        (disk := self.directory / f"machine-{self._machines}").mkdir()
        host = self.hosts[name] = self._stack.enter_context(boot_host(disk))
        self.addresses[name] = f"{self._network}.{self._machines}"
        self.lan.connect(host, name, self.addresses[name])
        install_debian_packages(host, *packages)
        if "caddy" in packages:
            host.check_output("tee", "/etc/caddy/Caddyfile", given=CADDYFILE)
        install_certmesh(host)

    def boot(self, name):
        assert self.hosts[name].boot()
        self.lan.connect(self.hosts[name], name, self.addresses[name])
        self.sh(name, "certmesh up --timeout 3m")

    def create_mesh(self, *packages):
        """Start atlas, birch and cedar, and return the recovery kit."""
        for name in ("atlas", "birch", "cedar"):
            self.add_machine(name, *packages)
        init = "certmesh init home --profile just-me --passphrase-file - --kit /root/kit --yes"
        self.sh("atlas", f"{init}; certmesh up --timeout 3m", PASSPHRASE)
        for name in ("birch", "cedar"):
            invite = self.ask("atlas", f"invite create {name}")["invite"]
            self.sh(name, f"certmesh join '{invite}' --yes; certmesh up --timeout 3m")
        (self.directory / "root.pem").write_text(self.sh("atlas", "certmesh ca export"))
        return self.sh("atlas", "cat /root/kit")

    def make_device(self, label):
        self.sh("atlas", f"certmesh guest make {label} --use client -o /root/{label}.pem")
        pem = self.sh("atlas", f"cat /root/{label}.pem")
        (self.directory / f"{label}.pem").write_text(pem)
        return pem

    def configure_caddy(self, name, site):
        check = f"certmesh trust check --for caddy --site {site} --backend 2283 --yes"
        self.sh(name, f"{check} >>/etc/caddy/Caddyfile; systemctl reload caddy")

    def add_site(self, name, service, site):
        self.sh("birch", f"certmesh guest grant {service} --to {name} --name {site}")
        options = f"--to /etc/ssl/certmesh/{service} --user caddy --reload caddy"
        self.sh(name, f"certmesh cert add {service} {options}; certmesh trust check --enable")
        self.configure_caddy(name, site)

    def fetch(self, device, name, site=""):
        arguments = (device, site or f"{name}-app.home.arpa", self.addresses[name])
        return self.lan.run_on_laptop(FETCH, str(self.directory), *arguments).stdout

    def wait_for_answer(self, device, status):
        def check():
            assert {n: self.fetch(device, n) for n in self.hosts} == dict.fromkeys(
                self.hosts, status
            )
            return True

        eventually(check, within_s=HEAL_S)

    def wait_until_healthy(self):
        for name in self.hosts:
            self.sh(name, "certmesh status --wait healthy --timeout 3m")

    def renumber(self):
        self._network = NEW_NETWORK
        assert self.lan.run_on_laptop(f"ip addr add {NEW_NETWORK}.100/24 dev lan").returncode == 0
        for name, address in self.addresses.items():
            self.addresses[name] = address.replace(NETWORK, NEW_NETWORK)
            self.sh(name, RENUMBER.format(self.addresses[name]))

    def wait_until_primary(self, name):
        self.ask(name, "status --wait primary --timeout 3m")  # warns about the lost node
        eventually(lambda: self.ask(name, "standby list")["phase"] == "serving")


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Home(tmp_path, stack)


def replace_machine(site, lost, survivor):
    """Destroy a key holder with its backups, follow the manual, and run the printed commands."""
    site.sh(lost, "certmesh backup create")
    site.hosts[lost].power_off()
    site.add_machine(lost, "caddy", "openssh-server")
    site.wait_until_primary(survivor)
    manual = (
        (ROOT / "docs/guides/recover.md").read_text().partition("<!-- run: with-standby -->")[2]
    )
    invite = advice = ""
    for step in parse_documented_commands(manual.partition("<!-- end -->")[0]):
        line = (
            step.line.removeprefix("sudo ").replace("atlas", lost).replace("INVITE", f"'{invite}'")
        )
        done = site.hosts[lost if step.machine == "new" else survivor].run("sh", "-c", line)
        assert done.returncode == 0, done
        if "--rejoin" in line:
            invite, advice = done.stdout.strip(), done.stderr
    for name, part in zip((survivor, lost), advice.split("on the new machine"), strict=True):
        for command in re.findall(r"^  sudo (.*)", part, re.MULTILINE):
            site.sh(name, command.replace("certmesh", "certmesh --yes", 1))
    site.configure_caddy(lost, f"{lost}-app.home.arpa")
    site.wait_until_healthy()


def add_domain(site, name, domain, kit):
    site.sh(name, f"certmesh ca reissue --domain {domain} --kit-file -", kit)
    service = domain.replace(".", "-")
    eventually(lambda: f"*.{domain}" in site.ask("birch", "ca policy show")["policy"]["names"])
    site.add_site("cedar", service, f"{service}.{domain}")
    eventually(lambda: site.fetch("laptop", "cedar", f"{service}.{domain}") == "200")
    for host in site.hosts:  # SSH clients trust the CA only for the domains that root has accepted
        eventually(lambda host=host: domain in site.sh(host, TRUST_DOMAINS))


def check_access(site):
    for device, status in (("laptop", "200"), ("phone", "403"), ("tablet", "403")):
        site.wait_for_answer(device, status)
    for name, address in site.addresses.items():
        assert site.sh("cedar", SSH.format(f"{name}.home.internal", address)).strip() == name


def test_first_root_works_after_renumbering_and_replacing_both_key_holders(site):
    kit = site.create_mesh("caddy", "openssh-server")
    for name in site.hosts:
        site.sh(name, "certmesh ssh enable --allow root=admins --yes")
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    for name in site.hosts:
        site.add_site(name, f"{name}-app", f"{name}-app.home.arpa")
    key = site.sh("cedar", "ssh-keygen -q -t ed25519 -N '' -f /root/ann; cat /root/ann.pub")
    site.sh("atlas", "cat >/root/ann.pub; certmesh ssh sign ann /root/ann.pub --role admins", key)
    site.sh("cedar", "cat >/root/ann-cert.pub", site.sh("atlas", "cat /root/ann-cert.pub"))
    for device in ("laptop", "phone", "tablet"):
        site.make_device(device)
        site.wait_for_answer(device, "200")
    site.sh("atlas", "certmesh guest revoke phone --yes")
    site.wait_for_answer("phone", "403")
    done, answers = threading.Event(), set()

    def keep_trying():
        while not done.wait(1):
            answers.update(site.fetch("phone", name) for name in site.hosts)

    with ThreadPoolExecutor() as thief, ExitStack() as stack:
        trying = thief.submit(keep_trying)
        stack.callback(done.set)
        site.renumber()
        site.ask("atlas", "guest revoke tablet --yes")
        check_access(site)
        for name in ("birch", "cedar"):
            site.sh(name, "certmesh cert renew --timeout 3m")
        site.wait_until_healthy()
        for lost, survivor in (("atlas", "birch"), ("birch", "atlas")):
            replace_machine(site, lost, survivor)
            add_domain(site, survivor, f"{survivor}.example", kit)
            check_access(site)
    trying.result()
    assert "403" in answers
    assert "200" not in answers


def test_standby_added_after_a_rollover_takes_over_both_cas(site):
    def verify(pem):
        script = "cd /var/lib/certmesh/trust; cat >/root/device.pem; openssl verify -crl_check"
        script += " -CAfile ca.pem -CRLfile crl.pem /root/device.pem"
        return site.sh("cedar", f"{script} 2>&1 || true", pem)

    kit = site.create_mesh()
    laptop, phone = site.make_device("laptop"), site.make_device("phone")
    site.sh("atlas", "certmesh ca rollover start --passphrase-file -", PASSPHRASE)
    site.sh("atlas", "certmesh ca rollover status --wait 3m; certmesh ca rollover finish --yes")
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    site.wait_until_healthy()
    site.hosts["atlas"].power_off()
    site.wait_until_primary("birch")

    site.sh("birch", "certmesh guest revoke phone --yes")
    eventually(lambda: "certificate revoked" in verify(phone))
    assert verify(laptop).endswith(": OK\n")
    site.sh("birch", "certmesh ca request /root/ca.csr --kit-file -", kit)


def test_revoked_key_holder_gets_its_site_back_with_the_printed_commands(site):
    def get_state():
        return site.ask("birch", "cert list")["services"][0]["state"]

    site.create_mesh("caddy")
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    site.add_site("birch", "birch-app", "birch-app.home.arpa")
    site.sh("birch", "certmesh cert add wiki --name wiki.home.arpa --to /srv/wiki")
    site.make_device("laptop")
    chain = "cat /etc/ssl/certmesh/birch-app/fullchain.pem"
    revoked = site.sh("birch", f"{chain}; certmesh down >&2")
    site.sh("atlas", "certmesh standby remove birch --yes; certmesh member revoke birch --yes")
    site.sh("birch", "certmesh up --timeout 3m")
    eventually(lambda: get_state() == "revoked", within_s=HEAL_S)
    for command in ("member list", "guest list", "cert list --all", "ssh list", "login list"):
        assert "node.removed" in str(site.ask("birch", command)), command

    invite = site.ask("atlas", "invite create birch --rejoin")["invite"]
    advice = site.sh("birch", f"certmesh join --again '{invite}' --yes 2>&1; certmesh up")
    assert get_state() == "waiting"
    advice = site.sh("atlas", re.search(r"certmesh cert grant [^;]*", advice)[0] + " 2>&1")
    site.sh("birch", re.search(r"certmesh cert renew .*", advice)[0])
    assert site.sh("birch", chain) != revoked
    eventually(lambda: site.fetch("laptop", "birch") == "200")
    site.sh("birch", "! certmesh cert add wiki --name wiki.example.com --to /srv/wiki")
    assert site.hosts["birch"].path_exists("/srv/wiki/key.pem")
    site.wait_until_healthy()


def test_passphrase_opens_the_root_key_after_reboot_upgrade_and_handovers(site):
    def use_root_key(label):
        site.wait_until_healthy()
        for line in ("renew", f"reissue --domain {label}.example", f"request /root/{label}.csr"):
            site.sh("atlas", f"certmesh ca {line} --passphrase-file -", PASSPHRASE)

    def promote(name):
        site.wait_until_healthy()
        site.sh(name, "certmesh standby promote --yes")
        site.wait_until_primary(name)

    site.create_mesh()
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    site.sh("atlas", "systemctl stop certmesh")
    site.hosts["atlas"].power_off()
    site.boot("atlas")
    use_root_key("reboot")
    promote("atlas")
    install_certmesh(site.hosts["atlas"], build_package("1.0.1"))
    use_root_key("upgrade")
    for name in ("birch", "atlas"):
        promote(name)
        use_root_key(name)
    start = "certmesh ca rollover start --passphrase-file - --json"
    assert "ca.not_cross_signed" not in site.sh("atlas", start, PASSPHRASE)


def test_new_kit_restores_the_ca_after_a_rollover_and_the_old_kit_does_not(site):
    def locate_backup(name):
        return Path(f"/proc/{site.hosts[name].pid}/root/root/home.cmbackup")

    old = site.create_mesh()
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    site.hosts["birch"].power_off()
    new = site.sh("atlas", "certmesh ca slot add recovery --passphrase-file -", PASSPHRASE)
    site.sh("atlas", "certmesh ca rollover start --passphrase-file -", PASSPHRASE)
    site.boot("birch")
    site.sh("atlas", "certmesh ca rollover status --wait 3m; certmesh ca rollover finish --yes")
    site.wait_until_healthy()
    for name in ("atlas", "birch"):
        site.sh(name, "certmesh backup create -o /root/home.cmbackup")
        scheduled = [entry["path"] for entry in site.ask(name, "backup list")["backups"]]
        for file in ("/root/home.cmbackup", scheduled[0]):
            site.sh(name, f"certmesh backup verify {file} --kit-file -", new)
            site.sh(name, f"! certmesh backup verify {file} --kit-file -", old)

    backup = locate_backup("atlas").read_bytes()
    for name in ("birch", "atlas"):
        site.hosts.pop(name).power_off()
    site.add_machine("atlas")
    locate_backup("atlas").write_bytes(backup)
    site.sh("atlas", "certmesh backup restore /root/home.cmbackup --kit-file - --yes", new)
    site.sh("atlas", "certmesh up --timeout 3m")
    site.wait_until_primary("atlas")
    site.sh("atlas", "certmesh ca request /root/ca.csr --kit-file -", new)
    site.sh("cedar", "certmesh cert renew --timeout 3m")
