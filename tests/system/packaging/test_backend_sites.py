"""`cert add --backend` on a packaged member with Debian's nginx and Caddy, seen from a laptop.

The tests share one host. Its owner's site `old.lan` has a password, and no `default_server`.
"""

import json
import re
from collections.abc import Iterator

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.backend_host import (
    CADDYFILE,
    FILES,
    RESET,
    STATE,
    add,
    boot,
    both_proxies,
    count_reloads,
    fetch_echo,
    grant,
    list_site_findings,
    require_old_site,
    start,
)
from tests.system.packaging.deployment_site import PRIMARY, WAIT_S
from tests.system.packaging.proxy_host import ADDRESS, CADDY_OPTIONS, OUTSIDER, ProxyHost

pytestmark = [*needs_debian_host, pytest.mark.long]


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory) -> Iterator[ProxyHost]:
    with boot(tmp_path_factory) as host:
        yield host


@pytest.fixture
def host(shared_host) -> ProxyHost:
    shared_host.site.shell(RESET)
    return shared_host


@both_proxies
def test_site_serves_the_application_and_leaves_with_its_service(host, proxy):
    start(host, proxy)
    label = f"wiki-{proxy}"
    name = f"{label}.local"
    file = FILES[proxy].format(label)
    default_page = host.visit(f"http://{ADDRESS}")

    done = add(host, label)
    assert (
        done.stdout.splitlines()[0] == f"https://{name} is served by {proxy}, from 127.0.0.1:3000"
    )
    assert "which only this host can reach now" in done.stderr
    seen = fetch_echo(host, name, "-H 'X-Forwarded-For: 10.9.9.9' -H 'Remote-User: root'")
    assert (seen["host"], seen["x-forwarded-proto"]) == (name, "https")
    assert seen["x-forwarded-for"] == "10.77.0.100"
    assert "remote-user" not in seen
    upload = host.root.with_name("upload")
    upload.write_bytes(bytes(20 << 20))
    assert fetch_echo(host, name, f"--data-binary @{upload}")["size"] == 20 << 20
    assert json.loads(host.visit(f"http://{name}/page", "-L")[1])["x-forwarded-proto"] == "https"
    status, page = host.visit(f"https://{name}", f"--interface {OUTSIDER}")
    assert (status, OUTSIDER in page) == (403, True)
    require_old_site(host)
    assert host.visit(f"http://{ADDRESS}") == default_page

    before = (host.site.shell(STATE), count_reloads(host))
    again = host.ask(f"certmesh cert add {label} --backend 3000")
    assert (again["changed"], again["site"]["file"]) == (False, file)
    host.run(f"certmesh cert add {label} --for {proxy}", Exit.CONFLICT)
    assert (host.site.shell(STATE), count_reloads(host)) == before

    # Only nginx keeps a WebSocket open during a reload.
    edit = f"certmesh cert edit {label} --backend 3001 --network {OUTSIDER}/32 --yes"
    enter = f"nsenter --target={host.site.host.pid} --all --root env -i PATH=/usr/bin:/usr/sbin"
    socket = f"/usr/bin/python3 {host.root.with_name('websocket.py')} {host.root} {ADDRESS} {name}"
    done = host.lan.run_on_laptop(
        f"{socket} {enter} systemctl reload nginx" if proxy == "nginx" else socket
    )
    assert done.returncode == 0, done.stderr
    assert ("WebSockets" in host.run(f"{edit} --dry-run").stderr) == (proxy == "caddy")
    host.run(edit)
    assert fetch_echo(host, name, f"--interface {OUTSIDER}")["port"] == 3001
    assert host.visit(f"https://{name}")[0] == 403
    grant(host, label, name, f"{label}.home.arpa")
    host.run(f"certmesh cert edit {label} --add-name {label}.home.arpa --unset network --yes")
    assert fetch_echo(host, f"{label}.home.arpa")["port"] == 3001
    host.run(f"certmesh cert edit {label} --remove-name {name} --yes")
    assert host.visit(f"https://{name}")[0] == 0
    assert host.ask(f"certmesh cert renew {label}")["renewed"]
    assert fetch_echo(host, f"{label}.home.arpa")
    assert label not in host.run("certmesh logs renewal --level warning").stdout

    host.run(f"certmesh cert remove {label} --yes")
    assert not host.has(file)
    assert not host.has(f"/etc/ssl/certmesh/{label}")
    host.run(f"systemctl restart {proxy}")
    require_old_site(host)


MIXED = """
[sites.a-{proxy}]
backend = 3000
name = "a-{proxy}.{domain}"
allow = ["everyone"]

[sites.b-{proxy}]
backend = 3001
name = "b-{proxy}.{domain}"
allow = []

[guards.mine-{proxy}]
name = "mine.lan"
backend = 3002
allow = []
"""
MINE = {
    "nginx": "} server { listen 443 ssl; server_name mine.lan; ssl_certificate /srv/old/crt;\n"
    "ssl_certificate_key /srv/old/key; location / { proxy_pass http://127.0.0.1:3002; }",
    "caddy": "mine.lan {\n\ttls /srv/old/crt /srv/old/key\n\treverse_proxy 127.0.0.1:3002\n}\n",
}


@both_proxies
def test_sites_and_guards_of_a_file_share_each_reload(host, proxy):
    start(host, proxy, more=MINE[proxy])
    for label in (f"a-{proxy}", f"b-{proxy}"):
        grant(host, label, f"{label}.local")

    def apply(text, status, options=""):
        host.site.write("/root/sites.toml", text)
        before = count_reloads(host)
        host.run(f"certmesh cert apply /root/sites.toml --yes {options}", status)
        return count_reloads(host) - before

    text = MIXED.format(proxy=proxy, domain="local")
    state = host.site.shell(STATE)
    assert apply(text.replace("3000", "3001"), Exit.REFUSED) == 0  # a way around the list of b
    assert host.site.shell(STATE) == state
    assert apply(text, Exit.ATTENTION) == 1  # mine.lan lacks the guard's line
    assert fetch_echo(host, f"a-{proxy}.local")["port"] == 3000
    assert host.visit(f"https://b-{proxy}.local")[0] == 403
    state = host.site.shell(STATE)
    assert apply(text, Exit.ATTENTION) == 0
    assert host.site.shell(STATE) == state

    for label in (f"a-{proxy}", f"b-{proxy}"):
        grant(host, label, f"{label}.local", f"{label}.home.arpa")
    text = MIXED.format(proxy=proxy, domain="home.arpa")
    assert apply(text, Exit.ATTENTION) <= 2
    assert fetch_echo(host, f"a-{proxy}.home.arpa")
    assert host.visit(f"https://a-{proxy}.local")[0] == 0

    text = text.partition("[sites.b-")[0]
    assert apply(f'{text}host-header = "localhost"', Exit.OK, "--prune") <= 2
    assert not host.has(FILES[proxy].format(f"b-{proxy}"))
    assert fetch_echo(host, f"a-{proxy}.home.arpa")["host"] == "localhost"
    host.run(f"systemctl restart {proxy}")
    require_old_site(host)


@both_proxies
def test_refusal_dry_run_and_no_change_nothing(host, proxy):
    line = f"certmesh cert add plan --backend 3000 --allow everyone --for {proxy}"
    host.run(f"{line} --yes", Exit.CONFLICT)  # it is stopped
    start(host, proxy)
    before = (host.site.shell(STATE), count_reloads(host))

    plan = host.ask(f"{line} --dry-run")
    assert plan["file"] == FILES[proxy].format("plan")
    assert "plan.local" in plan["text"]
    host.run(line, Exit.USAGE)
    assert "[y/N]" in host.run(f"echo n | script -qec '{line}' /dev/null", Exit.FAILED).stdout
    assert "old.lan" in host.run(f"{line} --name old.lan --yes", Exit.CONFLICT).stderr
    host.run(f"sudo sudo -u certmesh {line} --yes", Exit.REFUSED)
    main = "/etc/nginx/nginx.conf" if proxy == "nginx" else CADDYFILE
    host.run(f"cp {main} /srv/main; echo 'nonsense {{' >>{main}")
    try:
        assert "does not load" in host.run(f"{line} --yes", Exit.CONFLICT).stderr
    finally:
        host.run(f"cp /srv/main {main}")

    assert (host.site.shell(STATE), count_reloads(host)) == before
    assert host.site.ask(*PRIMARY, "approval", "list")["approvals"] == []


def test_route_from_the_admin_api_of_caddy_is_not_dropped(host):
    start(host, "caddy")
    route = '{"listen": [":8099"], "routes": [{"handle": [{"handler": "static_response"}]}]}'
    url = "localhost:2019/config/apps/http/servers/api"
    host.run(
        f"curl -fs --noproxy '*' -X PUT -H 'Content-Type: application/json' -d '{route}' {url}"
    )
    add(host, "api", status=Exit.CONFLICT)
    assert host.visit(f"http://{ADDRESS}:8099")[0] == 200


@both_proxies
def test_later_site_outlives_the_first_on_a_fresh_proxy(host, proxy):
    host.site.write(CADDYFILE, CADDY_OPTIONS)
    host.run(f"systemctl start {proxy}")
    first = f"b-{proxy}"
    later = f"a-{proxy}"
    add(host, first)
    add(host, later)
    assert host.visit(f"https://{ADDRESS}", "-k")[0] in {0, 421}
    link_local = "--interface lan --connect-to '::[fe80::ff:fe00:3]:'"
    assert fetch_echo(host, f"{first}.local", link_local)["x-real-ip"].startswith("fe80:")

    host.run(f"certmesh cert remove {later} --yes")
    assert fetch_echo(host, f"{first}.local")
    host.run(f"certmesh cert edit {first} --unset backend --yes")
    assert host.visit(f"https://{first}.local")[0] == 0
    assert host.has(f"/etc/ssl/certmesh/{first}/key.pem")
    host.run(f"certmesh cert edit {first} --backend 3001 --allow everyone --yes")
    assert fetch_echo(host, f"{first}.local")["port"] == 3001


def test_site_copies_the_address_that_nginx_listens_on(host):
    unstable = 'if ($request_id ~ "^[0-7]") { return 404; }'
    host.site.write("/etc/nginx/conf.d/dice.conf", f"server {{ listen 8081; {unstable} }}")
    start(host, "nginx", listen=f"{ADDRESS}:443 ssl")
    add(host, "bound")
    assert fetch_echo(host, "bound.local")
    assert "old.lan" in host.fetch_subject()


def test_site_follows_a_file_that_sorts_after_its_usual_name(host):
    start(host, "nginx", file="zzz")
    add(host, "late")
    assert fetch_echo(host, "late.local")
    assert "old.lan" in host.fetch_subject()


def test_port_of_another_program_is_refused(host):
    host.run("systemctl start nginx; systemd-run -u rival /usr/bin/python3 /srv/application.py 443")
    try:
        eventually(lambda: host.site.host.run("curl", "-s", "127.0.0.1:443").returncode == 0)
        assert "port 443" in add(host, "rival", status=Exit.CONFLICT).stderr
    finally:
        host.run("systemctl stop rival")


def test_change_to_another_site_is_rolled_back(host):
    start(host, "nginx", more=f"if (-f {FILES['nginx'].format('harm')}) {{ return 200; }}")
    before = host.site.shell(STATE)
    done = add(host, "harm", status=Exit.CONFLICT)
    assert re.search("status 401 .* to status 200", done.stderr)
    assert host.site.shell(STATE) == before
    require_old_site(host)


def test_reload_that_fails_silently_is_rolled_back(host):
    start(host, "nginx")
    add(host, "deaf")
    before = host.site.shell(STATE)
    # `nginx -t` and the reload succeed, but the master cannot open this port.
    host.site.write("/etc/nginx/conf.d/busy.conf", "server { listen 127.0.0.1:3000; }")
    done = host.run("certmesh cert edit deaf --backend 3001 --yes", Exit.CONFLICT)
    assert "no effect" in done.stderr
    host.run("rm /etc/nginx/conf.d/busy.conf")
    assert host.site.shell(STATE) == before
    assert fetch_echo(host, "deaf.local")["port"] == 3000


def test_invalid_site_is_never_written(host):
    start(host, "nginx")
    host.run("mkdir -p /etc/nginx/certmesh.d/typo.d")
    host.site.write("/etc/nginx/certmesh.d/typo.d/own.conf", "nonsense on;")
    before = (host.site.shell(STATE), count_reloads(host))
    assert "not written" in add(host, "typo", status=Exit.CONFLICT).stderr
    assert (host.site.shell(STATE), count_reloads(host)) == before


def interrupt(host, line, signal):
    """Send a signal to a command while it waits for its first reload."""
    host.site.shell(f"""
    touch /run/hold /run/reloads
    reloads=$(wc -l </run/reloads)
    env --default-signal {line} </dev/null >/run/output 2>&1 &
    for _ in $(seq 900); do test $(wc -l </run/reloads) = $reloads || break; sleep 0.1; done
    kill -{signal} $!
    rm /run/hold
    wait $! || true
    """)


@pytest.mark.parametrize(
    ("proxy", "signal"), [("nginx", "INT"), ("nginx", "HUP"), ("caddy", "TERM")]
)
def test_signal_puts_everything_back(host, proxy, signal):
    start(host, proxy)
    label = signal.lower()
    grant(host, label)
    before = (host.site.shell(STATE), count_reloads(host))
    interrupt(host, f"certmesh cert add {label} --backend 3000 --allow everyone --yes", signal)
    assert (host.site.shell(STATE), count_reloads(host)) == (before[0], before[1] + 2)
    assert host.visit(f"https://{label}.local")[0] == 0
    require_old_site(host)


@both_proxies
def test_killed_command_does_no_harm_and_the_advice_of_doctor_repairs_it(host, proxy):
    start(host, proxy)
    label = f"killed-{proxy}"
    grant(host, label)
    interrupt(host, f"certmesh cert add {label} --backend 3000 --allow everyone --yes", "KILL")
    assert host.has(FILES[proxy].format(label))
    require_old_site(host)
    host.run(f"systemctl restart {proxy}")
    require_old_site(host)

    (finding,) = list_site_findings(host)
    assert finding["state"] == "fail"
    host.run(f"{finding['hint']} --yes")
    assert fetch_echo(host, f"{label}.local")
    assert list_site_findings(host) == []
    require_old_site(host)


@both_proxies
def test_lines_and_edits_of_the_user_are_kept(host, proxy):
    start(host, proxy)
    label = f"own-{proxy}"
    file = FILES[proxy].format(label)
    add(host, label)
    extras = re.search(r"own lines in (\S+),", host.run(f"cat {file}").stdout)[1].replace("*", "x")
    lines = {
        "nginx": "location /own { alias /srv/old/crt; }",
        "caddy": "handle /own {\nrespond mine\n}",
    }
    host.run(f"mkdir -p $(dirname {extras})")
    host.site.write(extras, f"{lines[proxy]}\n")
    host.run(f"echo '# mine' >>{file}; systemctl reload {proxy}")
    eventually(lambda: "port" not in host.visit(f"https://{label}.local/own")[1])
    assert host.visit(f"https://{label}.local/own", f"--interface {OUTSIDER}")[0] == 403

    done = host.run(f"certmesh cert edit {label} --backend 3001 --yes", Exit.CONFLICT)
    assert "+# mine" in done.stderr
    host.run(f"certmesh cert remove {label} --yes")
    host.run(f"grep -q mine {file} && systemctl restart {proxy}")
    assert fetch_echo(host, f"{label}.local")["port"] == 3000


def test_node_cannot_choose_what_root_writes(host):
    start(host, "nginx")
    add(host, "forged")
    description = "/var/lib/certmesh/certs/_services/forged.json"
    forge = 's/127.0.0.1:3000/127.0.0.1:3001/; s/"networks":\\[\\]/"networks":["any"]/'
    host.run(f"sed -i '{forge}' {description}; grep -q any {description}")
    host.run("certmesh cert edit forged --yes")
    assert fetch_echo(host, "forged.local")["port"] == 3000
    assert host.visit("https://forged.local", f"--interface {OUTSIDER}")[0] == 403


def test_stopped_application_and_unknown_name_keep_their_site(host):
    start(host, "nginx")
    for backend in ("3999", "nowhere.home.arpa:80"):
        host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf")
        grant(host, "down")
        host.run(
            f"certmesh cert add down --backend {backend} --allow everyone --yes", Exit.ATTENTION
        )
        host.run("nginx -t")
    done = host.run("certmesh cert edit down --backend 3999 --yes", Exit.ATTENTION)
    assert "does not answer" in done.stdout
    assert host.visit("https://down.local")[0] == 502


def test_site_waits_for_the_approval_of_its_name(host):
    start(host, "nginx")
    line = "certmesh cert add asked --backend 3000 --allow everyone --yes"
    notes = host.run(f"{line} --timeout 8s", Exit.CONFLICT).stderr
    assert any("Ctrl-C" in one and "repeat" in one for one in notes.splitlines())
    assert not host.has(FILES["nginx"].format("asked"))
    host.site.host.check_output(*PRIMARY, "approval", "approve", "asked", "--yes")
    eventually(lambda: host.has("/etc/ssl/certmesh/asked/key.pem"), WAIT_S)
    assert not host.has(FILES["nginx"].format("asked"))
    eventually(lambda: "--backend" in host.site.get_deployment("asked")["hint"], WAIT_S)
    assert host.site.get_deployment("asked")["state"] == "waiting"
    assert list_site_findings(host) == []
    hint = host.site.get_deployment("asked")["hint"]
    host.run(re.search("certmesh cert add [^;]+", hint)[0] + " --yes")
    assert fetch_echo(host, "asked.local")

    host.run(f"rm {FILES['nginx'].format('asked')}; systemctl reload nginx")
    (finding,) = list_site_findings(host)
    host.run(f"{finding['hint']} --yes")
    assert fetch_echo(host, "asked.local")


def test_advice_of_doctor_corrects_a_copied_address_in_all_sites(host):
    host.run("ip address add 10.77.9.9/32 dev lo")
    start(host, "nginx", more=f"listen {ADDRESS}:443 ssl;\nlisten 10.77.9.9:443 ssl;")
    assert f"{ADDRESS}:443" in add(host, "one").stderr
    host.run("mkdir -p /etc/nginx/certmesh.d/two.d; touch /etc/nginx/certmesh.d/two.d/own.conf")
    assert "own.conf" in add(host, "two").stderr
    host.run(f"sed -i '/listen {ADDRESS}/d' /etc/nginx/sites-enabled/old; systemctl reload nginx")
    eventually(lambda: host.visit("https://old.lan", "-k")[0] == 421)
    (finding,) = list_site_findings(host)
    host.run(f"{finding['hint']} --yes")
    require_old_site(host)
    assert fetch_echo(host, "one.local")
    assert fetch_echo(host, "two.local")
    assert list_site_findings(host) == []
    assert not host.ask("certmesh cert add one --backend 3000")["changed"]

    host.run("sed -i '/listen 443/d' /etc/nginx/sites-enabled/old; systemctl stop nginx")
    host.run("sed -i 's/10.77.9.9:443/443/' /etc/nginx/sites-enabled/old")
    host.run("ip address del 10.77.9.9/32 dev lo")
    (finding,) = list_site_findings(host)
    assert "start nginx" in host.run(f"{finding['hint']} --yes", Exit.CONFLICT).stderr
    host.run("systemctl start nginx")
    require_old_site(host)
    assert fetch_echo(host, "one.local")
    assert "own.conf" in host.run("certmesh cert show two").stderr
    assert "own.conf" in host.run("certmesh cert remove two --yes").stderr


def test_site_takes_its_certificate_from_another_program(host):
    start(host, "nginx")
    host.site.shell("""
    mkdir -p /srv/public; cd /srv/public
    new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    $new -subj /CN=Public -keyout ca.key -out ca.crt
    $new -subj /CN=shop.example.org -CA ca.crt -CAkey ca.key -keyout privkey.pem \
        -out fullchain.pem -addext 'subjectAltName=DNS:*.example.org' \
        -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth
    """)
    line = "certmesh cert add shop --backend 3000 --allow everyone"
    line += " --from /srv/public --from-ca /srv/public/ca.crt"
    host.run(f"{line} --yes", Exit.USAGE)
    host.run(f"{line} --name shop.example.org --yes")
    assert fetch_echo(host, "shop.example.org", "-k")
    assert "shop.example.org" in host.fetch_subject("shop.example.org")
    assert not host.ask(f"{line} --name shop.example.org")["changed"]


def test_site_survives_leaving_rejoining_and_a_purge(host):
    def require_working():
        host.run("systemctl restart nginx")
        assert fetch_echo(host, "last.local")
        require_old_site(host)

    start(host, "nginx")
    add(host, "last")
    file = FILES["nginx"].format("last")
    line = host.ask("certmesh cert show last")["add_command"]
    host.site.host.check_output(*PRIMARY, "cert", "revoke", "last@nas", "--yes")
    eventually(lambda: host.site.get_deployment("last").get("state") != "served", WAIT_S)
    require_working()
    assert file in host.run("certmesh leave --yes").stderr
    require_working()

    invite = host.site.ask(*PRIMARY, "invite", "create", "nas")["invite"]
    host.run(f"certmesh join {invite} --node-name nas --listen 127.0.0.3 --yes")
    host.run("certmesh up --timeout 3m")
    assert [one["state"] for one in list_site_findings(host)] == ["fail"]
    grant(host, "last")
    host.run(line)
    assert host.ask("certmesh cert renew last")["renewed"]
    require_working()

    host.site.host.check_output(*PRIMARY, "down")
    assert file in host.run("dpkg --purge certmesh").stderr
    require_working()
