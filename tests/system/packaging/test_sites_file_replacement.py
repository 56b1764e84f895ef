"""A file of sites outlives its machine, and admits nobody who has left since it was written."""

import json
import shutil
import tomllib

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import (
    build_last_release,
    install_certmesh,
    needs_debian_host,
)
from tests.support.polling import eventually
from tests.system.packaging import ansible_control, backend_host
from tests.system.packaging.application_site import read_recipe
from tests.system.packaging.backend_host import STATE, count_reloads
from tests.system.packaging.deployment_site import PRIMARY, WAIT_S
from tests.system.packaging.proxy_host import OUTSIDER
from tests.system.packaging.sites_file_host import (
    APPLY,
    FILE,
    START,
    create_mesh,
    fetch_status,
    wait_for_page,
    write,
)

pytestmark = [*needs_debian_host, pytest.mark.long]

PEOPLE = ("anna", "ben", "carl")
ON_PRIMARY = " ".join(PRIMARY)
OLD_SERVICES = """
certmesh cert add wiki --backend 3000 --name wiki.local --name wiki.home.arpa --network any --yes
certmesh cert add photos --backend 3001 --allow anna --allow ben --allow carl --yes
certmesh cert add files --name files.home.arpa --to /srv/files --key rsa2048 -- /bin/true sesame
"""


def take_off_ben_and_carl(host, primary):
    """Ben leaves and later gets a new phone, so only the lists can keep either of them out."""
    for person in PEOPLE:
        wait_for_page(host, "photos.local", person)
    host.run(f"{primary} person revoke ben --yes")
    host.run(f"{primary} device make ben-new --use client --owner ben -o /srv/ben-new.pem")
    host.root.with_name("ben.pem").write_text(host.run("cat /srv/ben-new.pem").stdout)
    host.run(f"{primary} person disallow carl photos --yes")


def apply_old_file(host, options=""):
    done = host.site.host.run(*f"{APPLY} {options}".split())
    assert done.returncode in {Exit.OK, Exit.ATTENTION}, done.stdout + done.stderr
    wait_for_page(host, "photos.local", "anna")
    assert [fetch_status(host, "photos.local", one) for one in ("ben", "carl", "")] == [403] * 3
    assert host.ask("certmesh cert show photos")["admitted"] == ["anna"]
    return done.stdout + done.stderr


def test_export_of_an_upgraded_host_restores_its_sites_without_those_who_left(tmp_path_factory):
    with backend_host.boot(tmp_path_factory, build_last_release(), create_mesh) as old:
        for person in PEOPLE:
            old.make_phone(person)
        backend_host.start(old, "nginx")
        old.site.shell(OLD_SERVICES)
        install_certmesh(old.site.host)
        old.run("certmesh up --timeout 3m && certmesh cert rewrite --yes")
        export = old.run("certmesh cert export").stdout
        assert "sesame" not in export
        assert tomllib.loads(export)["sites"]["photos"]["allow"] == list(PEOPLE)
        old.site.write(FILE, export)
        # The first run only notes which services the file has, so that --prune can name them.
        state = f"{STATE.strip()} | grep -v /certmesh-sites/declared/"
        before = (old.site.shell(state), count_reloads(old))
        applied = old.ask(APPLY)
        assert not applied["changed"], json.dumps(applied)
        assert (old.site.shell(state), count_reloads(old)) == before

        take_off_ben_and_carl(old, "certmesh")
        apply_old_file(old)
        apply_old_file(old, "--sync-lists")
        old.run("certmesh backup create -o /root/backup")
        saved = old.run("tar -cC /root backup kit sites.toml | base64").stdout

    def restore(site, package, *_):
        install_certmesh(site.host, package)
        site.host.check_output("sh", "-c", "base64 -d | tar -xC /root", given=saved.encode())
        site.shell(f"certmesh backup restore /root/backup --kit-file /root/kit --yes; {START}")

    with backend_host.boot(tmp_path_factory, set_up=restore) as new:
        shutil.copytree(old.root.parent, new.root.parent, dirs_exist_ok=True)
        backend_host.start(new, "nginx")
        assert "person allow carl photos" in apply_old_file(new)
        apply_old_file(new, "--sync-lists")
        for name in ("wiki.local", "wiki.home.arpa"):
            assert new.visit(f"https://{name}", f"--interface {OUTSIDER}")[0] == 200
        text = new.run("openssl x509 -in /srv/files/fullchain.pem -noout -text").stdout
        assert ("DNS:files.home.arpa" in text, "2048 bit" in text) == (True, True)
        new.run("certmesh person allow carl photos")
        wait_for_page(new, "photos.local", "carl")


@pytest.fixture(scope="module")
def shared_member(tmp_path_factory):
    with backend_host.boot(tmp_path_factory) as host:
        for person in PEOPLE:
            host.make_phone(person, ON_PRIMARY)
        yield host


@pytest.fixture
def member(shared_member):
    shared_member.site.shell(backend_host.RESET)
    backend_host.start(shared_member, "nginx")
    return shared_member


def test_waiting_name_and_stopped_application_hold_up_only_their_own_sites(member):
    ports = {"ready": 3000, "stopped": 3999, "waiting": 3001}
    write(member, {one: {"backend": port, "allow": ["everyone"]} for one, port in ports.items()})
    for label in ("ready", "stopped"):
        backend_host.grant(member, label)
    member.run(APPLY, Exit.CONFLICT)
    assert [fetch_status(member, f"{label}.local") for label in ports] == [200, 502, 0]
    backend_host.grant(member, "waiting")
    member.run("systemd-run /usr/bin/python3 /srv/application.py 3999")
    wait_for_page(member, "stopped.local")
    member.run(APPLY)
    wait_for_page(member, "waiting.local")


@pytest.mark.skipif(
    not ansible_control.ANSIBLE.exists(), reason="Ansible is not downloaded (try make services)"
)
def test_role_grants_the_names_and_syncs_the_lists_only_if_asked(member, tmp_path):
    example = next(block for block in read_recipe("ansible") if "[sites." in block)

    def play(allow, **variables):
        text = example.replace('["anna", "carl"]', json.dumps(allow))
        (tmp_path / "sites.toml").write_text(text)
        recap, output = ansible_control.play(tmp_path, "site.yml", "-e", json.dumps(variables))
        print(output)  # noqa: T201 (shown on failure)
        return (recap["nas"]["changed"] > 0, recap["nas"]["failed"] > 0)

    on_atlas = '#!/bin/sh\nCERTMESH_HOME=/srv/atlas exec /usr/bin/python3 "$@"\n'
    member.site.host.check_output("install", "/dev/stdin", "/srv/python", given=on_atlas.encode())
    hosts = {
        "atlas": {"ansible_host": "nas", "ansible_python_interpreter": "/srv/python"},
        "nas": {"certmesh_sites_file": "sites.toml", "certmesh_primary": "atlas"},
    }
    hosts["nas"]["certmesh_ca_hosts"] = ["atlas"]
    tasks = [{"import_role": {"name": "certmesh", "tasks_from": "sites"}}]
    (tmp_path / "inventory.yml").write_text(json.dumps({"all": {"hosts": hosts}}))
    (tmp_path / "site.yml").write_text(json.dumps([{"hosts": "nas", "tasks": tasks}]))
    (tmp_path / "nas.pid").write_text(str(member.site.host.pid))
    ansible_control.configure(tmp_path)

    assert play(["anna", "carl"]) == (True, False)
    assert play(["anna", "carl"]) == (False, False)
    assert play(["anna"])[1]
    wait_for_page(member, "shop.apps.home.arpa", "carl")
    assert play(["anna"], certmesh_sites_lists="sync") == (True, False)
    eventually(lambda: fetch_status(member, "shop.apps.home.arpa", "carl") == 403, WAIT_S)
    wait_for_page(member, "shop.apps.home.arpa", "anna")


def test_reinstalled_member_admits_nobody_who_left(member):
    write(member, {"photos": {"backend": 3000, "allow": PEOPLE}}, domain="local")
    backend_host.grant(member, "photos")
    member.run(APPLY)
    take_off_ben_and_carl(member, ON_PRIMARY)
    apply_old_file(member)

    member.site.shell("""
    certmesh down
    systemctl stop nginx
    rm -rf /etc/certmesh-* /etc/ssl/certmesh /etc/nginx/certmesh.d /etc/nginx/*/*certmesh*
    find /var/lib/certmesh -mindepth 1 -delete
    systemctl start nginx
    """)
    invite = member.ask(f"{ON_PRIMARY} invite create nas --rejoin")["invite"]
    member.run(f"certmesh join '{invite}' --node-name nas --listen 127.0.0.3 --yes")
    member.run("certmesh up --timeout 3m")
    backend_host.grant(member, "photos")
    assert "person allow carl photos" in apply_old_file(member)
