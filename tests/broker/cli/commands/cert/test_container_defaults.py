"""What `cert add --container` learns from the engine and from the container's processes."""

import io
import shlex
import tarfile

import click
import pytest

from broker.cli.commands.cert.services import container, container_user
from broker.common.deploy import container_lookup, containers, programs
from broker.common.deploy.containers import Binding, Config, Container, HostConfig, Mount, State
from broker.common.deploy.messages import Destination
from broker.common.errors import ConflictError, NotFoundError
from broker.common.host import container_program

RECORDED = Destination("/srv/tls", "77", container="blog-web-1", engine="/usr/bin/docker")


def make(name="blog-web-1", user="", oneoff="False", **fields):
    labels = {"com.docker.compose.service": "web", "com.docker.compose.oneoff": oneoff}
    state = State("running", pid=10)
    return Container(name, f"/{name}", state, config=Config(user, labels), **fields)


@pytest.fixture
def existing(monkeypatch):
    def inspect(_engine, name):
        for one in found:
            if one.plain_name == name:
                return one
        raise containers.NoContainerError(name)

    found = []
    monkeypatch.setattr(programs, "find", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(containers, "is_engine_stopped", lambda _: False)
    monkeypatch.setattr(containers, "inspect", inspect)
    monkeypatch.setattr(containers, "list_all", lambda _: found)
    return found


@pytest.fixture
def spawn(tmp_path, monkeypatch):
    """Return a function that describes a process. The container's first has the PID 10."""

    def add(pid, parent, line, uid, port=0):
        directory = tmp_path / str(pid)
        (directory / "fd").mkdir(parents=True)
        (directory / "net").mkdir()
        (directory / "cmdline").write_text(line.replace(" ", "\0"))
        ids = f"PPid:\t{parent}\nUid:\t{uid}\nGid:\t{uid}\nNSpid:\t{pid}\t{pid - 9}\n"
        (directory / "status").write_text(f"Name:\t{line.split()[0]}\n{ids}")
        if port:
            (directory / "fd/3").symlink_to(f"socket:[{port}]")
            with (tmp_path / "10/net/tcp").open("a") as table:
                table.write(f"0: 00000000:{port:04X} 00000000:0000 0A 0:0 0:0 0 0 0 {port}\n")

    monkeypatch.setattr(container_program, "PROC", tmp_path)
    return add


def find(name):
    return container_lookup.find(containers.ENGINES, name, RECORDED)[1]


def test_compose_service_must_be_unique_and_yields_to_a_container_name(existing):
    existing += [make(), make("blog-web-run-1", oneoff="True")]
    assert find("web") == existing[0]
    existing.append(make("shop-web-1"))
    with pytest.raises(ConflictError) as refusal:
        find("web")
    assert "shop-web-1" in refusal.value.hint
    existing.append(make("web"))
    assert find("web") == existing[-1]


def test_removed_container_is_stopped_until_another_takes_its_files(existing):
    assert find("web").activity == find("blog-web-1").activity == "stopped"
    assert container_user.choose("docker", find("web"), None, RECORDED) == "77"
    with pytest.raises(NotFoundError):
        find("db")
    existing.append(make("news-web-1", mounts=[Mount("/srv/tls", "/tls")]))
    with pytest.raises(NotFoundError) as refusal:
        find("blog-web-1")
    assert "--container news-web-1" in refusal.value.hint


@pytest.mark.parametrize(
    ("processes", "owner"),
    [
        ([(10, 1, "nginx", 0, 443), (5, 10, "nginx", 33, 443)], "root"),
        ([(10, 1, "s6-svscan", 0), (11, 10, "sshd", 0, 22), (12, 10, "gitea", 9, 443)], "9:9"),
        ([(10, 1, "cron", 0), (11, 10, "mosquitto", 9, 1883), (12, 1, "other", 8, 443)], "9:9"),
        ([(10, 1, "tini", 0), (11, 10, "sh", 0), (12, 11, "client", 9)], "9:9"),
    ],
)
def test_key_belongs_to_the_first_process_that_listens(spawn, processes, owner):
    for process in processes:
        spawn(*process)
    program = container_program.find(10, {443})
    assert container_user.choose("docker", make(), program, RECORDED) == owner


def test_user_name_is_looked_up_in_the_container_and_mapped(spawn, tmp_path, monkeypatch):
    passwd, data = tmp_path / "passwd", io.BytesIO()
    passwd.write_text("root:x:0:0::/:\nforge:x:33:33::/:\n")
    with tarfile.open(fileobj=data, mode="w") as archive:
        archive.add(passwd)
    monkeypatch.setattr(containers, "read_archive", lambda *_: data.getvalue())
    assert container_user.choose("docker", make(user="forge"), None, Destination()) == "33"
    spawn(10, 1, "sh", 200_000)
    (tmp_path / "10/uid_map").write_text("0 200000 65536\n")
    assert container_user.resolve("docker", make(), "forge") == "200033"
    assert container_user.resolve("docker", make(), "33") == "33"
    with pytest.raises(click.UsageError):
        container_user.resolve("docker", make(), "unheard-of")


@pytest.mark.parametrize(
    ("addresses", "given", "probed"),
    [
        (["192.0.2.1"], "127.0.0.1:8443", "192.0.2.1:8443"),
        (["fd00::1"], "127.0.0.1:8443", "[fd00::1]:8443"),
        (["192.0.2.1", ""], "127.0.0.1:8443", "127.0.0.1:8443"),
        (["192.0.2.1"], "127.0.0.1:443", "127.0.0.1:443"),
        (["192.0.2.1"], "web.home.arpa:8443", "web.home.arpa:8443"),
    ],
)
def test_probe_goes_to_the_published_address(addresses, given, probed):
    bindings = {"443/tcp": [Binding(one, "8443") for one in addresses]}
    web = make(host_config=HostConfig("bridge", bindings | {"443/udp": [Binding("", "8443")]}))
    assert container._locate_probe(web, f"tcp://{given}") == f"tcp://{probed}"


@pytest.mark.parametrize(
    ("pid", "line", "command"),
    [
        (10, "nginx -c /srv/a.conf -g daemon off;", "nginx -s reload -c /srv/a.conf"),
        (11, "caddy run --config=/Caddyfile", "caddy reload --force --config /Caddyfile"),
        (10, "mosquitto", "sh -c 'kill -HUP 1'"),
        (11, "mosquitto", ""),
        (10, "haproxy -db", ""),
        (10, "python3 -c pass", ""),
    ],
)
def test_reload_is_suggested_only_where_it_reaches_the_server(spawn, pid, line, command):
    spawn(pid, 1, line, 0)
    assert shlex.join(container_program.suggest_reload(container_program.find(pid, ()))) == command


@pytest.mark.parametrize("asked", ["8440-8449", ""])
def test_restart_is_refused_if_it_may_move_the_probed_port(asked):
    def publish(host_port):
        return make(
            network_settings=containers.Network({"443/tcp": [Binding("", "8441")]}),
            host_config=HostConfig(port_bindings={"443/tcp": [Binding("", host_port)]}),
        )

    with pytest.raises(ConflictError) as refusal:
        container._require_fixed_ports(publish(asked), ["tcp://127.0.0.1:8441"])
    assert "8441:443" in refusal.value.hint
    container._require_fixed_ports(publish(asked), [])
    container._require_fixed_ports(publish("8441"), ["tcp://127.0.0.1:8441"])


@pytest.mark.usefixtures("existing")
def test_stopped_docker_points_to_the_recipe_for_rootless_engines(monkeypatch):
    monkeypatch.setattr(containers, "is_engine_stopped", lambda _: True)
    with pytest.raises(NotFoundError) as refusal:
        find("db")
    assert "rootless Docker" in refusal.value.hint
