"""Run each example in `--help` that needs a machine, on a packaged node in a container."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.help_examples import find_key, list_examples
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.pki.public_ca import PublicCA
from tests.system.packaging import debian_host, engines
from tests.system.packaging.deployment_site import RECEIVER, Site

pytestmark = [pytest.mark.timeout(1500), *needs_debian_host, pytest.mark.long]

NETWORK = """
hostname atlas
ip netns add birch
ip link add eth0 type veth peer name eth0 netns birch
ip addr add 192.168.1.10/24 dev eth0
ip link set eth0 up
ip -n birch addr add 192.168.1.20/24 dev eth0
ip -n birch link set eth0 up
ip -n birch link set lo up
echo nameserver 127.0.0.1 >/etc/resolv.conf
echo 127.0.0.1 localhost ntfy.example.org hooks.slack.com mail.example.org >/etc/hosts
echo 192.168.1.10 atlas wiki.home.arpa >>/etc/hosts
echo 192.168.1.20 printer.home.arpa >>/etc/hosts
mkdir /srv/work
"""
"""Every host that an example names is inside the container, which has no other route."""
MESH = """
for port in 2283 3000 3001; do systemd-run python3 -m http.server -b 127.0.0.1 -d /mnt $port; done
systemd-run ip netns exec birch python3 /srv/receiver.py
mkdir /srv/proxy
echo 'pid /tmp/pid; events {} http { access_log off; }' >/srv/proxy/nginx.conf
certmesh init home --json >init.json
field recovery <init.json >recovery-kit.txt
echo secret >token.txt
chmod 600 recovery-kit.txt token.txt
certmesh up --timeout 3m
certmesh device make printer --name printer.home.arpa -o printer.pem
systemd-run -d ip netns exec birch \\
    openssl s_server -www -port 443 -cert printer.pem -cert_chain printer.pem
"""
FUNCTIONS = """
cd /srv/work
export CERTMESH_OPERATOR=ann
field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }
await() { for _ in $(seq 600); do "$@" && return; sleep 0.2; done; return 1; }
certmesh() { $enter env certmesh --yes "$@" </dev/null; }
on_birch() { enter="ip netns exec birch"; export CERTMESH_HOME=${1:-$(mktemp -d /srv/XXXX)}; }
start() {
    line=$(echo "$EXAMPLE" | sed -E 's/\\b(INVITE|HEX|BACKUP_FILE)\\b/$\\1/')
    : >out
    eval "$enter env --default-signal=INT certmesh --yes $line </dev/null >out 2>&1 &"
}
finish() {
    wait $! && status=0 || status=$?
    cat out
    case $status in ${1:-0}) touch finished;; *) echo "exit status $status"; return 1;; esac
}
example() { start; finish "$@"; }
interrupt() { await test -s out; kill -INT $!; finish 130; }
"""
BACKUP = "BACKUP_FILE=$(mktemp -u /srv/XXXX.cmbackup); certmesh backup create -o $BACKUP_FILE"
PHONE = """
: >out
fetch() {
    await grep -q 'link: ' out
    curl -sSf -o got.p12 $(grep -om1 'http://[[:graph:]]*' out)$(echo $EXAMPLE | cut -d' ' -f3).p12
    await grep -q 'press Enter' out
}
{ fetch; echo; } | script -qec "certmesh $EXAMPLE" /dev/null >out &
finish
"""
PROXY = (
    "docker run -d --name proxy -p 80:80 -p 443:443 -v /srv/proxy:/etc/nginx web "
    "nginx -g 'daemon off;'"
)
SITES = r"""printf '[sites.notes]\nbackend = 3000\nallow = ["everyone"]\n'"""
SCRIPTS = {
    "init": "on_birch; example",
    "join": "INVITE=$(certmesh invite create birch --json | field invite); on_birch /srv/birch; "
    "example; certmesh up",
    **dict.fromkeys(("status", "bugreport", "logs", "open", "restart"), "example"),
    **dict.fromkeys(("config show", "cert renew", "acme"), "example"),
    **dict.fromkeys(("dashboard enable", "device invite", "trust page"), "example"),
    **dict.fromkeys(("status --watch", "logs renewal --follow", "events"), "start; interrupt"),
    "doctor": "example [03]",  # it warns unless the clock of the tests' machine is synchronized
    "up": "certmesh down; example",
    "down": "example; certmesh up",
    "config set": "install -d -o certmesh /mnt/backup; example",
    "config unset": "example",
    "device make": "example",
    **dict.fromkeys(("device make phone", "device make phone-anna"), PHONE),
    "trust install": "example",
    "trust install --url": "HEX=$(field pin <init.json); on_birch; example",
    **dict.fromkeys(("trust uninstall", "trust check", "ssh enable"), "example"),
    "ssh disable": "certmesh ssh enable; example",
    # Nothing receives the tests that go to the public names.
    "notify add": "example 3; certmesh notify remove $(echo $EXAMPLE | cut -d' ' -f3)",
    "notify add ntfy http://192.168.1.20:9000/certmesh": "example; certmesh notify remove ntfy",
    "notify": "certmesh notify add ntfy http://192.168.1.20:9000/ --allow-http; example",
    "cert add wiki.home.arpa": "example 3; certmesh cert remove wiki.home.arpa",
    "cert add mail": "example 3",
    "cert add app": "useradd app; systemd-run -u app -p 'ExecReload=true' sleep 1d; example 3",
    "cert add ha": "docker run -d --name ha -p 8123:8123 web sleep 1d; example 3",
    **dict.fromkeys(
        ("cert add wiki --container", "cert guard"),
        f"systemctl stop nginx; {PROXY}; example 3; docker rm -f proxy; systemctl start nginx",
    ),
    **dict.fromkeys(("cert add", "cert edit", "cert show", "cert check", "hook"), "example"),
    **dict.fromkeys(("device probe", "cert remove", "cert export"), "example"),
    "cert apply": f"{SITES} >sites.toml; example",
    "cert apply sites.toml --prune": f"{SITES} | sed s/notes/tasks/ >sites.toml; example",
    "backup restore": f"{BACKUP}; on_birch; example",
    "ca destroy": f"{BACKUP}; on_birch; "
    "certmesh backup restore $BACKUP_FILE --kit-file recovery-kit.txt --rehearse; example",
    "leave": "on_birch /srv/birch; example",
}
"""The shell script around each example, in the order in which they run.

`example` runs it, and requires status 0 or the one given. The help of `cert add` documents 3: the
service does not use the files until the printed steps are done.
"""


@pytest.fixture
def site(tmp_path) -> Iterator[Site]:
    with debian_host.boot_host(tmp_path) as host:
        site = Site(host)
        site.shell(NETWORK)
        engines.install(site, "docker")
        debian_host.install_debian_packages(host, "postfix", "openssh-server")
        site.shell("systemctl enable --now nginx")
        site.write("/srv/receiver.py", RECEIVER.replace("127.0.0.1", "192.168.1.20"))
        ca = PublicCA()
        ca.issue().save(Path(f"/proc/{host.pid}/root/etc/letsencrypt"))
        site.write("/usr/local/share/ca-certificates/public.crt", ca.root.decode())
        site.shell("update-ca-certificates")
        install_certmesh(host)
        site.shell(FUNCTIONS + MESH)
        yield site


def run(site: Site, example: str, script: str) -> str:
    """Return the output if the example, or the script around it, fails."""
    script = f"{FUNCTIONS}rm -f finished\n{script}\ntest -e finished"
    done = site.host.run("env", f"EXAMPLE={example}", "sh", "-ec", script)
    return f"$ certmesh {example}\n{done.stdout}{done.stderr}" if done.returncode else ""


def test_examples_succeed(request):
    keys = {example: find_key(example, SCRIPTS) for example in list_examples(need_machine=True)}
    assert set(keys.values()) == set(SCRIPTS), [example for example in keys if not keys[example]]
    site = request.getfixturevalue("site")
    examples = [example for key in SCRIPTS for example in keys if keys[example] == key]
    failures = [run(site, example, SCRIPTS[keys[example]]) for example in examples]
    assert not any(failures), "\n".join(filter(None, failures))
