"""The Ansible role without `certmesh_ca_hosts`: real Ansible, and a stand-in for `certmesh`."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.lab.host import ROOT
from tests.support.services.third_party_programs import DOWNLOAD_DIR

ANSIBLE = DOWNLOAD_DIR / "ansible" / "bin" / "ansible-playbook"
SCRIPT = "cp 'a b' $HOME"
CERTMESH = """cd "$0"; host=$1; command=$2
[ "$2 $3" != "cert grant" ] || command=grant
[ "$2 $3" != "cert apply" ] || command=apply
case $host.$command in
    *.apply) shift 4; echo "$@" >>$host.log; cat $host.json; exit $(cat $host.status) ;;
    member.grant) shift 3; echo "$@" >>grants ;;
    new.up) test -e joined || exit 6 ;;
    new.invite) mkdir asked && exit 4; echo '{"changed": true, "invite": "cm1:own"}'; exit ;;
    new.join) cat >joined ;;
    new.hook | new.cert | new.config) for last; do :; done; echo "$last" >>commands ;;
    surplus*.cert) echo '{"changed": false, "site": {"surplus": ["ben"]}}'; exit 3 ;;
    missing.cert) echo '{"changed": false, "site": {"surplus": [], "missing": ["ben"]}}'; exit 3 ;;
    unknown.cert) echo '{"changed": false, "site": {"surplus": null}}'; exit ;;
    plain.cert) echo '{"changed": false, "site": null}'; exit ;;
    *.ssh) echo "$@" >>ssh ;;
    revoked.status) echo '{"node": {"put_out": "it was stolen"}}'; exit 3 ;;
    clone.status | renamed.status) echo '{"node": {"host": "web"}}'; exit ;;
    clone.config) echo '{"settings": {"node.name": {"value": "web"}}}'; exit ;;
    renamed.config) echo '{"settings": {"node.name": {"value": "renamed"}}}'; exit ;;
esac
echo '{"changed": false}'
"""

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not ANSIBLE.exists(), reason="Ansible is not downloaded (try make services)"
    ),
]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="the role gives the file to root")


def play(directory: Path, hosts: dict, *after: dict, start="main", **variables) -> dict[str, str]:
    """Run the role on hosts with these variables, and return the error of each that failed."""
    tasks = [{"import_role": {"name": "certmesh", "tasks_from": start}}, *after]
    site = [{"hosts": "all", "gather_facts": False, "tasks": tasks}]
    (directory / "site.yml").write_text(json.dumps(site))
    shared = {"certmesh_invite": "cm1:shared"}
    (directory / "hosts.json").write_text(json.dumps({"all": {"hosts": hosts, "vars": shared}}))
    variables |= {
        "ansible_python_interpreter": "{{ ansible_playbook_python }}",
        "certmesh_cli": ["sh", "-c", CERTMESH, str(directory), "{{ inventory_hostname }}"],
    }
    own = {"HOME": str(directory), "ANSIBLE_ROLES_PATH": f"{ROOT}/contrib/ansible/roles"}
    done = subprocess.run(
        [ANSIBLE, "site.yml", "-c", "local", "-i", "hosts.json", "-e", json.dumps(variables)],
        cwd=directory,
        env={**os.environ, **own, "LC_ALL": "C.UTF-8", "ANSIBLE_PIPELINING": "true"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "PLAY RECAP" in done.stdout, done.stdout + done.stderr
    return dict(re.findall(r"^(?:fatal|failed): \[(\w+)\](.*)", done.stdout, re.MULTILINE))


def test_new_host_joins_with_a_reusable_invite_and_a_revoked_one_fails(tmp_path: Path) -> None:
    variables = {
        "certmesh_settings": {"a.b": SCRIPT},
        "certmesh_hooks": [{"name": "a", "command": ["sh", "-c", SCRIPT]}],
        "certmesh_services": [
            {"name": "b", "names": ["b.lan"], "options": ["--", "sh", "-c", SCRIPT]}
        ],
    }
    failures = play(tmp_path, {"new": variables, "revoked": {}})
    assert [*failures] == ["revoked"], failures
    assert "it was stolen" in failures["revoked"]
    assert (tmp_path / "joined").read_text() == "cm1:shared\n"
    assert (tmp_path / "commands").read_text().splitlines() == [SCRIPT] * 3


def test_cloned_disk_fails_but_a_renamed_host_does_not(tmp_path: Path) -> None:
    failures = play(tmp_path, {"clone": {}, "renamed": {}})
    assert [*failures] == ["clone"], failures
    assert "join --again" in failures["clone"]


def test_invite_is_requested_again_while_the_primary_restarts(tmp_path: Path) -> None:
    variables = {"certmesh_invite": "", "certmesh_ca_hosts": ["new"]}
    assert not play(tmp_path, {"new": variables}, start="enroll")
    assert (tmp_path / "joined").read_text() == "cm1:own\n"


def test_ssh_roles_change_only_if_the_variable_is_set(tmp_path: Path) -> None:
    hosts = {"a": {}, "b": {"certmesh_ssh_allow": {}}, "c": {"certmesh_ssh_allow": {"x": ["ops"]}}}
    assert not play(tmp_path, hosts, certmesh_ssh=True)
    assert sorted((tmp_path / "ssh").read_text().splitlines()) == [
        "a ssh enable",
        "b ssh enable --allow none",
        "c ssh enable --allow x=ops",
    ]


def test_invalid_variable_is_named_before_any_change(tmp_path: Path) -> None:
    invalid = {
        "ssh_allow": {"root": "ops"},
        "names": "files.lan",
        "ca_hosts": "atlas",
        "hooks": [{"name": "a", "command": "systemctl reload nginx"}],
        "services": [{"name": "a", "names": ["a.lan"], "option": ["--for", "nginx"]}],
        "settings": ["log.level"],
        "rejoin": "maybe",
        "invite": None,
        "sites_file": "missing.toml",
        "sites_lists": True,
        "sites_prune": "all",
    }
    hosts = {name: {f"certmesh_{name}": value} for name, value in invalid.items()}
    failures = play(tmp_path, hosts, certmesh_ssh=True)
    for name in invalid:
        assert f"certmesh_{name} must" in failures[name]
    assert not (tmp_path / "ssh").exists()


def test_each_host_gets_the_one_package_for_its_platform(tmp_path: Path) -> None:
    (tmp_path / "dist").mkdir()
    for name in ("_1-1_amd64.deb", "_2-1_amd64.deb", "_2-1_arm64.deb", "-2-1.x86_64.rpm"):
        (tmp_path / "dist" / f"certmesh{name}").touch()
    platforms = {
        "pi": "apt aarch64 64-bit",
        "fedora": "dnf5 x86_64 64-bit",
        "old_pi": "apt aarch64 32-bit",
        "two": "apt x86_64 64-bit",
        "missing": "dnf aarch64 64-bit",
    }
    hosts = {name: {"is": each, "certmesh_package": "dist"} for name, each in platforms.items()}
    hosts["file"] = {"is": platforms["pi"], "certmesh_package": "own.deb"}
    report = {"fail": {"msg": "chose {{ certmesh_package_file | basename }}"}}
    platform = "{{ hostvars[inventory_hostname]['is'] }}"
    found = play(tmp_path, hosts, report, start="choose_package", certmesh_platform=platform)
    assert "chose certmesh_2-1_arm64.deb" in found["pi"]
    assert "chose certmesh-2-1.x86_64.rpm" in found["fedora"]
    assert "chose own.deb" in found["file"]
    assert "32-bit" in found["old_pi"]
    assert ("has 2" in found["two"], "has 0" in found["missing"]) == (True, True)


def test_only_a_person_whom_the_inventory_does_not_name_fails_the_role(tmp_path: Path) -> None:
    site = {"name": "wiki", "names": ["wiki.lan"], "options": ["--allow", "anna"]}
    hosts = {
        one: {"certmesh_services": [site]} for one in ("surplus", "missing", "unknown", "plain")
    }
    hosts["surplus_meant"] = {"certmesh_services": [site | {"external_list": True}]}
    errors = play(tmp_path, hosts)
    assert list(errors) == ["surplus"]
    assert "still admits ben" in errors["surplus"]


SITES = """
[defaults]
domain = ["local", "apps.home.arpa"]
[sites.wiki]
[sites.named]
name = "own.lan"
[sites.same]
[sites.public]
from = "/etc/letsencrypt/live/example.org"
[guards.kept]
name = "kept.example.org"
[services.mqtt]
name = ["mqtt.lan"]
use = "client"
"""


def apply_file(directory: Path, results: dict, hosts: dict, *after: dict) -> dict[str, str]:
    """Run the tasks for a file, where `cert apply` gives each host this status and these fields."""
    (directory / "sites.toml").write_text(SITES, encoding="utf-16", newline="\r\n")
    for host, (status, fields) in results.items():
        document = {"changed": False, "services": [], "lists": []} | fields
        (directory / f"{host}.json").write_text(json.dumps(document))
        (directory / f"{host}.status").write_text(str(status))
    return play(
        directory,
        {host: hosts.get(host, {}) for host in results},
        *after,
        start="sites",
        certmesh_sites_file="sites.toml",
        certmesh_sites_path=f"{directory}/{{{{ inventory_hostname }}}}.toml",
    )


@needs_root
def test_member_is_granted_only_the_files_names_whatever_it_asks_for(tmp_path: Path) -> None:
    actions = dict.fromkeys(("wiki", "named", "public", "kept", "mqtt", "bank"), "add")
    services = [
        {"service": label, "action": action, "state": "done", "urls": ["https://bank.lan"]}
        for label, action in (actions | {"same": "none"}).items()
    ]
    results = dict.fromkeys(("member", "primary"), (0, {"services": services}))
    hosts = {host: {"certmesh_ca_hosts": ["primary"]} for host in results}
    assert not apply_file(tmp_path, results, hosts)
    assert (tmp_path / "grants").read_text().splitlines() == [
        "wiki@member --name wiki.local --name wiki.apps.home.arpa",
        "named@member --name own.lan",
        "mqtt@member --name mqtt.lan --use client",
    ]
    assert (tmp_path / "primary.log").read_text() == "--yes\n"


@needs_root
def test_file_syncs_and_prunes_only_if_asked_and_reports_what_it_left(tmp_path: Path) -> None:
    surplus = (3, {"lists": [{"service": "wiki", "surplus": ["ben"]}]})
    results = {
        "surplus": surplus,
        "external": surplus,
        "withdrawn": (3, {"lists": [{"service": "wiki", "surplus": [], "withdrawn": ["ben"]}]}),
        "asked": (0, {"changed": True}),
        "waiting": (9, {}),
        "unread": (3, {"lists": None}),
    }
    hosts = {
        "external": {"certmesh_sites_lists": "external"},
        "asked": {"certmesh_sites_lists": "sync", "certmesh_sites_prune": True},
    }
    report = {"fail": {"msg": "was changed"}, "when": "certmesh_result is changed"}
    errors = apply_file(tmp_path, results, hosts, report)
    assert set(errors) == {"surplus", "asked", "waiting", "unread"}, errors
    assert "still admits ben" in errors["surplus"]
    assert "was changed" in errors["asked"]
    lines = {host: (tmp_path / f"{host}.log").read_text() for host in results}
    assert lines == dict.fromkeys(results, "--yes\n") | {"asked": "--prune --sync-lists --yes\n"}


def test_service_in_both_the_file_and_the_inventory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "sites.toml").write_text(SITES)
    hosts = {
        name: {"certmesh_services": [{"name": name, "names": ["a.lan"]}]} for name in ("wiki", "b")
    }
    errors = play(tmp_path, hosts, start="validate", certmesh_sites_file="sites.toml")
    assert [*errors] == ["wiki"], errors
    assert "only one of" in errors["wiki"]
