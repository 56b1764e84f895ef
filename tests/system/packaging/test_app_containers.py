"""`cert add --container` and `--run-as root` on the packaged node, with Docker and Podman."""

import json
import shlex

import pytest
import yaml  # comes with schemathesis

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging import application_site, debian_host, engines
from tests.system.packaging.deployment_site import MEMBER, PRIMARY

pytestmark = needs_debian_host
PORT, RELOAD = 8443, "-- nginx -s reload"


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    with application_site.boot(tmp_path_factory.mktemp("site")) as site:
        engines.install(site, "docker", "podman")
        yield site


@pytest.fixture
def site(machine):
    yield machine
    machine.shell("docker ps -aq | xargs -r docker rm -f; podman rm -af")
    machine.remove_services()


def deploy(site, engine, label, options="", user="root"):
    """Follow the printed steps, and return the options with which the container was created."""
    engines.create(site, engine, label, PORT, f"--user {user}")
    started = engines.inspect(site, engine, label, "StartedAt")
    done = site.add(label, f"--json --container {label} --probe {PORT} {options}", Exit.ATTENTION)
    assert engines.inspect(site, engine, label, "StartedAt") == started
    (volume,) = yaml.safe_load(json.loads(done.stdout)["settings"])["volumes"]
    engines.create(site, engine, label, PORT, f"--user {user} -v {volume}")
    site.wait_until_served(label, PORT)
    return f"--user {user} -v {volume}"


def admits(site, client):
    done = site.host.run("curl", "-sk", "--cert", client, f"https://127.0.0.1:{PORT}")
    assert done.returncode == 0
    return done.stdout == "SUCCESS"


@pytest.mark.parametrize("engine", ["docker", "podman"])
@pytest.mark.parametrize("command", ["", RELOAD], ids=["restart", "exec"])
def test_container_is_renewed_unless_it_is_stopped_or_removed(site, engine, command):
    label = f"{engine}{len(command)}"
    deploy(site, engine, label, command, user="1234:1234")
    started = engines.inspect(site, engine, label, "StartedAt")
    assert site.renew(label) == site.fetch_serial(label, PORT)
    assert (engines.inspect(site, engine, label, "StartedAt") == started) == bool(command)

    site.host.check_output(engine, "stop", label)
    site.renew(label)
    assert engines.inspect(site, engine, label, "Status") == "exited"
    eventually(lambda: site.get_deployment(label)["state"] == "waiting")
    site.host.check_output(engine, "rm", label)
    site.renew(label)
    eventually(lambda: site.get_deployment(label)["state"] == "waiting")


def test_containers_and_root_commands_need_no_system_bus(site):
    deploy(site, "docker", "lean")
    site.shell("systemctl mask --now dbus.socket dbus.service; rm -f /run/dbus/system_bus_socket")
    try:
        site.add("lean", f"--container lean --probe {PORT}")
        assert site.renew("lean") == site.fetch_serial("lean", PORT)
        site.add("mark", "--run-as root -- touch /srv/marked")
        assert site.host.path_exists("/srv/marked")
    finally:
        site.shell("systemctl unmask dbus.socket dbus.service; systemctl start dbus lab.target")


def test_stack_that_a_unit_has_taken_over_survives_and_the_advice_works(site):
    debian_host.install_debian_packages(site.host, "docker-compose")
    site.shell(f"{engines.write_compose_file(site, 'stack', PORT)} up -d")
    site.add("stack", f"--container stack --probe {PORT}")
    serial = site.fetch_serial("stack", PORT)
    started = engines.inspect(site, "docker", "stack", "StartedAt")
    commands = "ExecStart=/usr/bin/docker-compose up\nExecStop=/usr/bin/docker-compose down"
    site.add_unit("stack", f"Type=exec\nWorkingDirectory=/srv/stack\n{commands}")
    site.shell("systemctl start stack")

    done = site.host.run(*MEMBER, "cert", "renew", "stack")
    assert done.returncode == Exit.FAILED
    assert "--restart stack.service" in done.stderr
    assert engines.inspect(site, "docker", "stack", "StartedAt") == started
    assert site.fetch_serial("stack", PORT) == serial

    options = f"--restart stack.service --probe {PORT} --probe-wait 2m --hook-timeout 2m"
    site.add("stack", f"--to /etc/ssl/certmesh/stack --user 0 {options}")
    assert site.renew("stack") == site.fetch_serial("stack", PORT)
    site.shell("systemctl disable --now stack")


def test_container_that_rejects_a_renewal_is_started_with_the_previous_certificate(site):
    options = deploy(site, "docker", "picky")
    serial = site.fetch_serial("picky", PORT)
    site.shell("docker update --restart no picky; cp /etc/ssl/certmesh/picky/key.pem /srv/picky/")
    site.write("/srv/picky/start", "cmp /etc/nginx/key.pem /etc/ssl/*/*/key.pem && exec nginx")
    assert site.host.run(*MEMBER, "cert", "renew", "picky").returncode == Exit.FAILED
    eventually(lambda: site.fetch_serial("picky", PORT) == serial)

    engines.create(site, "docker", "picky", PORT, "-v /etc/ssl/certmesh/picky/key.pem:/key.pem")
    engines.create(site, "podman", "picky", PORT)
    site.add("picky", "--container picky", Exit.CONFLICT)
    done = site.add("picky", "--container docker:picky", Exit.ATTENTION)
    assert options.split()[-1] in done.stdout
    assert "key.pem singly" in done.stderr
    assert f"publishes {PORT}" in done.stderr


def test_restart_leaves_a_sidecar_and_a_managed_container_working(site):
    deploy(site, "docker", "vpn")
    run = "docker run -d --name side --stop-timeout 0 -v/usr:/usr:ro -v/usr/lib:/lib:ro"
    site.shell(f"{run} --network container:vpn web /usr/bin/sleep 600")
    has_network = ("docker", "exec", "side", "/usr/bin/grep", "eth0", "/proc/net/dev")
    site.renew("vpn")
    site.host.check_output(*has_network)
    site.add_unit(
        "side", "Environment=N=side\nExecStart=docker start -a $N\nExecStop=docker stop $N"
    )
    site.shell("systemctl start side")
    site.renew("vpn")
    site.host.check_output(*has_network)
    site.shell("systemctl is-active side")

    site.add_unit("vpn", "ExecStart=docker start -a vpn\nExecStop=docker stop vpn")
    site.shell("systemctl start vpn")
    assert "cut off" in site.add("vpn", "--container vpn", Exit.CONFLICT).stderr
    site.add("vpn", f"--container vpn --probe {PORT} {RELOAD}")
    assert site.renew("vpn") == site.fetch_serial("vpn", PORT)
    site.host.check_output(*has_network)
    site.shell("systemctl disable --now side")
    assert "--restart vpn.service" in site.add("vpn", "--container vpn", Exit.CONFLICT).stderr
    site.shell("systemctl disable --now vpn")


def test_podman_restart_leaves_a_sidecar_on_the_shared_network(site):
    deploy(site, "podman", "pod")  # creates the files, without which nginx does not start
    run = f"systemd-run --scope podman run -d --stop-timeout 0 {engines.PODMAN_LIMITS}"
    mounts = "-v /srv/pod:/etc/nginx -v /etc/ssl/certmesh/pod:/etc/ssl/certmesh/pod:ro"
    site.shell(f"""
    podman rm -f pod
    {run} --name pod --network none {mounts} web sh /etc/nginx/start
    {run} --name side --network container:pod web httpd -f -p 8081 -h /etc
    """)
    reach_side = ("podman", "exec", "pod", "wget", "-qO-", "http://127.0.0.1:8081/group")
    eventually(lambda: site.host.run(*reach_side).returncode == 0)
    site.add("pod", "--container pod --probe none")
    started = engines.inspect(site, "podman", "pod", "StartedAt")
    site.renew("pod")
    assert engines.inspect(site, "podman", "pod", "StartedAt") != started
    eventually(lambda: site.host.run(*reach_side).returncode == 0)
    site.shell("podman rm -f side")


def test_files_in_use_stay_and_a_deleted_directory_is_reported(site):
    deploy(site, "docker", "again", RELOAD)
    site.add("again", "--run-as root -- true")
    site.host.check_output(*MEMBER, "cert", "remove", "again", "--yes")
    site.shell("rm -r /etc/ssl/certmesh/again")
    done = site.add("again", f"--container again {RELOAD}", Exit.CONFLICT)
    assert "docker restart again" in done.stderr


def test_renewal_does_not_start_docker(site):
    deploy(site, "docker", "idle")
    site.shell("systemctl stop docker.service")
    serial = site.renew("idle")
    assert site.host.run("systemctl", "is-active", "docker.service").returncode != 0
    site.shell("systemctl start docker")
    eventually(lambda: site.fetch_serial("idle", PORT) == serial)


def test_revocation_restarts_a_container_only_with_crl_reload(site):
    deploy(site, "docker", "app")
    site.make_client("tablet")
    phone, started = site.make_client("phone"), engines.inspect(site, "docker", "app", "StartedAt")
    site.revoke("tablet", "app")
    assert engines.inspect(site, "docker", "app", "StartedAt") == started
    site.add("app", f"--container app --probe {PORT} --crl-reload")
    assert admits(site, phone)
    site.revoke("phone", "app")
    eventually(lambda: not admits(site, phone))


def test_root_runs_only_what_it_recorded_and_ends_a_command_that_hangs(site):
    script = '#!/bin/sh\nprintf "%s\\n" "$(id -u)" "$CERTMESH_KEY" "$@" >/srv/arguments\n'
    site.write("/srv/push", f"{script}if rm /srv/hang; then setsid sleep 777 & wait; fi\n")
    arguments = ["$HOME", "${HOME}", "a $$ b", "%h 100%", "", ";"]
    options = f"--hook-timeout 5s --run-as root -- /srv/push {shlex.join(arguments)}"
    for owner in ("certmesh", "daemon"):
        site.shell(f"chmod 755 /srv/push; chown {owner} /srv/push")
        site.add("push", f"--user daemon {options}", Exit.CONFLICT)
    site.shell("chown root /srv/push")
    site.add("push", options)
    assert site.shell("stat -c %a /etc/certmesh-deploy/push.json") == "600\n"

    config = "/var/lib/certmesh/certs/_services/push.json"
    site.shell(f"rm /srv/arguments; sed -i s,/srv/push,/bin/false, {config}")
    site.renew("push")
    key = "/etc/ssl/certmesh/push/key.pem"
    assert site.shell("cat /srv/arguments").splitlines() == ["0", key, *arguments]

    before = site.shell(f"touch /srv/hang; sha256sum {key}")
    assert "did not finish" in site.host.run(*MEMBER, "cert", "renew", "push").stderr
    assert site.shell(f"sha256sum {key}") == before
    assert "sleep\x00777" not in site.shell("cat /proc/[0-9]*/cmdline || true")


def test_change_from_restart_to_command_does_not_warn_of_default_timeouts(site):
    deploy(site, "docker", "blog")
    done = site.add("blog", f"--container blog --probe {PORT} {RELOAD}")
    assert "may stop working" not in done.stderr


def test_oneshot_unit_runs_at_each_renewal(site):
    unit = "[Service]\nType=oneshot\nExecStart=/bin/touch /srv/ran\n"
    site.write("/etc/systemd/system/task.service", unit)
    site.add("task", "--reload task --no-crl-reload")
    site.shell("rm /srv/ran")
    site.renew("task")
    assert site.host.path_exists("/srv/ran")


def test_programs_in_a_container_trust_the_mesh_and_the_other_roots(site):
    debian_host.install_debian_packages(site.host, "python3-requests")
    deploy(site, "docker", "wiki")
    other = "/usr/local/share/ca-certificates/other.crt"
    site.shell(f"""
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=other -out {other} -keyout /srv/other.key \
        -addext subjectAltName=DNS:other.test
    systemd-run openssl s_server -www -accept 127.0.0.1:9443 -cert {other} -key /srv/other.key
    certmesh trust install --yes
    """)
    compose = yaml.safe_load(application_site.read_recipe("container-trust")[0])
    trust = [f"--volume={volume}" for volume in compose["volumes"]]
    trust += [f"--env={name}={value}" for name, value in compose["environment"].items()]
    run = ["docker", "run", "--rm", "--network=host", "-v/usr:/usr:ro", "-v/usr/lib:/lib:ro"]
    run += ["--add-host=wiki.home.arpa:127.0.0.1", "--add-host=other.test:127.0.0.1"]
    for client in (
        ("/usr/bin/curl", "-sf"),
        ("/usr/bin/python3", "-c", "import requests, sys; requests.get(sys.argv[1])"),
        ("/usr/bin/node", "-e", "https.get(process.argv[1], () => process.exit(0))"),
    ):
        for url in ("https://other.test:9443", f"https://wiki.home.arpa:{PORT}"):
            site.host.check_output(*run, *trust, "web", *client, url)
        assert site.host.run(*run, "web", *client, url).returncode != 0


def test_container_follows_a_reboot_a_rollover_and_a_timer(site):
    deploy(site, "docker", "shop")
    serial, old = site.renew("shop"), site.make_client("old")
    site.reboot()
    eventually(lambda: site.fetch_serial("shop", PORT) == serial)

    site.host.check_output(*PRIMARY, "ca", "rollover", "start", *application_site.PASSPHRASE)
    site.host.check_output(*PRIMARY, "ca", "rollover", "status", "--wait", "3m")
    site.host.check_output(*PRIMARY, "ca", "rollover", "finish", "--yes")
    new = site.make_client("new")
    assert len({site.shell(f"openssl x509 -noout -issuer -in {file}") for file in (old, new)}) == 2
    eventually(lambda: admits(site, old) and admits(site, new))

    site.shell("cp /srv/atlas/trust/ca.pem /srv/root.pem")
    site.host.check_output(*MEMBER, "service", "install", "--timer", "--every", "10s")
    # The first run renews the host for the rollover, and may wait a minute for the rate limit.
    site.host.run("systemctl", "start", "certmesh.service")  # returns when that run has ended
    serial = site.wait_until_served("shop", PORT)
    site.host.check_output(*PRIMARY, "cert", "revoke", serial, "--yes")
    eventually(lambda: site.fetch_serial("shop", PORT) not in {"", serial.lstrip("0")})
