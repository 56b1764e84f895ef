"""The decisions behind `cert add --backend`. Real proxies are in tests/system/packaging."""

import dataclasses
import json
from contextlib import nullcontext
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services import certs, changes, presets
from broker.cli.commands.cert.services.sites import (
    options,
    planning,
    publishing,
    stale_addresses,
    transaction,
)
from broker.cli.doctor import services as doctor
from broker.common.deploy import add_command, container_lookup, units
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError, NameNotAllowedError, NotFoundError
from broker.common.proxy import (
    answers,
    kinds,
    nginx_syntax,
    process,
    site_records,
)
from broker.common.proxy.caddy import Caddy
from broker.common.proxy.configuration import Route
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.common.settings.sections import DEFAULT_NETWORKS, Settings
from broker.server.authority.names import shared_names
from broker.server.monitoring.health import deployments
from broker.wire.certificates.deployments import DeploymentReport
from tests.support.services.fake_proxies import FILE, MAIN, SITE, load_nginx, make_proxy


def load_caddy(host, **more):
    nested = {"handler": "subroute", "routes": [{"match": [{"host": [host]}]}]}
    server = {"listen": [":443"], "routes": [{"handle": [nested]}]}
    adapted = json.dumps({"apps": {"http": {"servers": {"srv0": server}}}})
    return Caddy(make_proxy("caddy", adapted, **more))


@pytest.mark.parametrize(
    "arguments",
    [
        *(
            ("--backend", value)
            for value in (
                *("", "0", "65536", "app", "app:80/path", "a b:80", "app:80\n"),
                *("app;return:80", "$host:80", "1.2.3:80", "[1::2::3]:80", "a..b:80"),
            )
        ),
        *(
            ("--backend", "3000", "--network", value)
            for value in ("lan", "10.0.0.1/8", "fe80::%x;/64")
        ),
        ("--backend", "3000", "--network", "any", "--network", "10.0.0.0/8"),
        ("--backend", "3000", "--for", "apache"),
        ("--backend", "3000", "--restart", "nginx"),
        ("--backend", "3000", "--", "true"),
        ("--network", "10.0.0.0/8"),
        ("--dry-run",),
    ],
)
@pytest.mark.usefixtures("real_broker")
def test_bad_options_are_a_usage_error(certmesh, arguments):
    audience = ("--allow", "everyone") if "--backend" in arguments else ()
    assert certmesh("cert", "add", "wiki", *audience, *arguments).status == Exit.USAGE


@pytest.mark.usefixtures("real_broker")
def test_default_name_follows_the_host_domain(certmesh, monkeypatch):
    names = []

    def choose(ctx, entered, _preset):
        names.append(options.choose_name(ctx, entered.label))
        raise ConflictError("enough")

    monkeypatch.setattr("broker.cli.commands.cert.services.sites.defaults.fill_in", choose)
    certmesh("cert", "add", "wiki", "--backend", "3000", "--allow", "everyone")
    assert certmesh("ca", "policy", "set", "host_domain=home.arpa", "--yes").status == Exit.OK
    certmesh("cert", "add", "wiki", "--backend", "3000", "--allow", "everyone")
    assert names == ["wiki.local", "wiki.home.arpa"]


@pytest.mark.parametrize(
    ("permitted", "admitted"),
    [
        ([], list(DEFAULT_NETWORKS)),
        (["0.0.0.0/0"], [*DEFAULT_NETWORKS[:4], "8.8.8.0/24"]),
        (["::/0"], ["fc00::/7"]),
        (["192.168.1.0/24", "8.8.0.0/16", "9.9.9.0/24"], ["192.168.1.0/24", "8.8.8.0/24"]),
    ],
)
def test_networks_of_the_mesh_never_admit_the_internet(monkeypatch, permitted, admitted):
    monkeypatch.setattr(
        options.addresses, "list_directly_connected_networks", lambda: ["8.8.8.0/24"]
    )
    assert options.limit_to_nearby(list(map(ip_network, permitted))) == admitted


def test_host_without_a_proxy_is_told_to_install_nginx(monkeypatch):
    monkeypatch.setattr(process, "is_systemd_running", lambda: True)
    monkeypatch.setattr(process.listeners, "list_addresses", lambda _: [])
    monkeypatch.setattr(units, "show", lambda *_: [units.Unit(load_state="not-found")] * 2)
    with pytest.raises(NotFoundError) as caught:
        process.choose_on_host()
    assert "nginx" in caught.value.hint


def test_nginx_site_copies_the_endpoints_in_use():
    old = "server { listen 10.0.0.3:443 ssl http2; listen [::]:443 quic; listen *:80; }"
    text = load_nginx(old).plan(SITE, FILE, ()).text
    layout = nginx_syntax.parse({"/nginx.conf": f"http {{ {text} }}"})
    endpoints = [[one.endpoint for one in server.listens] for server in layout.servers]
    assert endpoints == [["10.0.0.3:443"], ["80"]]


def test_nginx_site_opens_no_port_80():
    assert "listen 80" not in load_nginx("server { listen 8080; }").plan(SITE, FILE, ()).text


@pytest.mark.parametrize(
    "name", ["WIKI.local", "*.local", ".local", "wiki.*", r'"~^(?<a>\w+)\.lo"']
)
def test_nginx_name_in_use_is_refused(name):
    with pytest.raises(ConflictError):
        load_nginx(f"server {{ server_name x {name}; }}").plan(SITE, FILE, ())


def test_nginx_site_never_becomes_the_default_in_place_of_the_users():
    with pytest.raises(ConflictError):
        load_nginx("server { listen 443 ssl; }", "sites-enabled/old").plan(SITE, FILE, ())
    explicit = load_nginx("server { listen 443 ssl default_server; }", "sites-enabled/old")
    assert explicit.plan(SITE, FILE, ()).text


@pytest.mark.parametrize("listen", ["443", "443 ssl proxy_protocol"])
def test_nginx_port_with_another_protocol_is_refused(listen):
    with pytest.raises(ConflictError):
        load_nginx(f"server {{ listen {listen}; }}").plan(SITE, FILE, ())


def test_nginx_port_of_a_stream_is_refused():
    with pytest.raises(ConflictError):
        load_nginx("events {} stream { server { listen 443; } }", "nginx.conf").plan(SITE, FILE, ())


def test_nginx_never_resolves_a_backend_while_it_loads():
    files = {"/etc/hosts": "::1 nas\n10.0.0.4 a nas", "/etc/resolv.conf": "nameserver fd00::1"}
    nginx = load_nginx("", files=files)
    assert (
        "server 10.0.0.4:80"
        in nginx.plan(dataclasses.replace(SITE, backend="nas:80"), FILE, ()).text
    )
    text = nginx.plan(dataclasses.replace(SITE, backend="app:80"), FILE, ()).text
    assert "resolver [fd00::1]:53" in text
    assert "proxy_pass http://app" not in text


@pytest.mark.parametrize("host", ["wiki.local", "*.local"])
def test_caddy_name_in_use_is_refused(host):
    with pytest.raises(ConflictError):
        load_caddy(host).plan(SITE, FILE, ())


def test_caddy_name_is_not_its_own_while_the_site_is_not_imported():
    with pytest.raises(ConflictError):
        load_caddy("wiki.local").plan(SITE, FILE, SITE.names)


def test_caddy_needs_port_80_only_for_its_redirects():
    with pytest.raises(ConflictError):
        load_caddy("old.lan", taken={80}).plan(SITE, FILE, ())
    files = {"/etc/caddy/Caddyfile": "{\n auto_https disable_redirects\n}"}
    assert "redir" not in load_caddy("old.lan", taken={80}, files=files).plan(SITE, FILE, ()).text


@pytest.mark.parametrize(
    ("first", "second", "after", "differs"),
    [
        (("old", 401), ("old", 401), ("old", 401), False),
        (("old", 401), ("old", 401), ("old", 200), True),
        (("old", 401), ("old", 401), ("wiki", 401), True),
        (("", 0), ("", 0), ("wiki", 421), True),
        (("old", 200), ("old", 404), ("old", 302), False),
        (("old", 200), ("old", 404), ("wiki", 200), True),
        (("old", 502), ("old", 502), ("old", 200), False),
    ],
)
def test_only_a_stable_answer_has_to_recur(monkeypatch, first, second, after, differs):
    question = answers.Question("127.0.0.1", Route("old.lan", 443, is_tls=True))
    replies = iter((first, second, after))
    monkeypatch.setattr(answers, "list_questions", lambda *_: [question])
    monkeypatch.setattr(
        answers, "ask_all", lambda *_: {question: answers.Answer(True, *next(replies))}
    )
    baseline = answers.record(None, [question.route], ())
    assert bool(answers.list_differences(None, baseline, may_close=False)) == differs


@pytest.mark.parametrize(("found", "left"), [("new", "old"), ("old", "old"), ("mine", "mine")])
def test_interrupted_change_is_undone_unless_the_user_has_edited_it(
    monkeypatch, tmp_path, found, left
):
    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path / "records")
    monkeypatch.setattr(site_records.os, "chown", lambda *_: None)
    monkeypatch.setattr(transaction.process, "find", lambda *_: None)
    file = tmp_path / "wiki.conf"
    file.write_text(found)
    record = SiteRecord("wiki", "/home", "", "nginx", str(file), "/tls", (), "app:80", text="old")
    site_records.save(replace(record, trial=Trial("new")))
    transaction.undo_interrupted()
    assert (file.read_text(), site_records.read("wiki")) == (left, record)


def test_replaced_machine_needs_no_reload_command_for_a_container():
    config = ServiceDescription(
        "wiki", container="proxy", engine="/bin/docker", root_command=("nginx", "-s", "reload")
    )
    config = replace(config, backend="app:80", networks=("any",))
    assert (config.setup.backend, config.setup.has_command) == ("app:80", False)
    line = " ".join(add_command.list_words(config.entered))
    assert (
        line
        == "cert add wiki --backend app:80 --network any --allow everyone --container docker:proxy"
    )


@pytest.fixture
def sites(monkeypatch, tmp_path):
    """Return two sites that have copied an address, in an nginx that is stopped."""
    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path / "records")
    monkeypatch.setattr(site_records, "LOCK_FILE", tmp_path / "lock")
    monkeypatch.setattr(site_records.os, "chown", lambda *_: None)
    monkeypatch.setattr(process, "find", lambda *_: None)
    (tmp_path / "nginx.conf").write_text(MAIN)
    (tmp_path / "conf.d").mkdir()
    for label in ("tv", "wiki"):
        file = tmp_path / f"conf.d/zz-certmesh-{label}.conf"
        file.write_text(render(label, ["10.0.0.3:443", "443"], ["10.0.0.3:80"]))
        record = SiteRecord(label, "/home", "", "nginx", str(file), "/tls", (), "app:80")
        site_records.save(replace(record, text=file.read_text()))
    return site_records.list_all()


def render(label, https, http):
    site = dataclasses.replace(SITE, label=label, https=tuple(https), http=tuple(http))
    return kinds.TEMPLATES["nginx"].render(site)


def write_users_site(sites, listens):
    Path(sites[0].file).with_name("old.conf").write_text(f"server {{ {listens} }}")


def check_sites(monkeypatch, sites):
    configs = [ServiceDescription(one.label, backend=one.backend) for one in sites]
    monkeypatch.setattr(doctor, "_read_configs", lambda _: configs)
    monkeypatch.setattr(doctor, "run_as_root_if_started_as_root", lambda: nullcontext(True))
    monkeypatch.setattr(container_lookup, "list_all", lambda _: ())
    cli = SimpleNamespace(home="/home", format_command=Command)
    node = SimpleNamespace(cli=cli, settings=Settings())
    return [(one.state, str(one.hint)) for one in doctor.check_sites(node)]


def test_address_that_the_user_gave_up_is_corrected_in_all_sites(monkeypatch, sites):
    write_users_site(sites, "listen 443 ssl; listen 80;")
    assert check_sites(monkeypatch, sites) == [("fail", "sudo cert edit wiki")]
    with pytest.raises(ConflictError, match="corrected"):  # but nginx is stopped
        stale_addresses.correct(sites[1])
    for site in site_records.list_all():
        assert site.read_file() == site.text == render(site.label, ["443"], ["80"])
    assert check_sites(monkeypatch, sites) == []


@pytest.mark.parametrize(
    "listens", ["listen 10.0.0.3:443 ssl; listen 10.0.0.3:80; listen 127.0.0.1:80;", "listen 81;"]
)
def test_address_stays_while_the_user_has_it_or_no_other(monkeypatch, sites, listens):
    write_users_site(sites, listens)
    assert check_sites(monkeypatch, sites) == []


def test_address_that_the_user_added_is_copied_to_all_sites(monkeypatch, sites):
    write_users_site(sites, "listen 10.0.0.3:443 ssl; listen 10.0.0.4:443 ssl; listen 10.0.0.3:80;")
    assert check_sites(monkeypatch, sites) == [("fail", "sudo cert edit wiki")]
    corrected = stale_addresses.find(sites[0]).values()
    assert ["listen 10.0.0.4:443 ssl;" in text for text in corrected] == [True, True]


def test_address_in_an_edited_site_is_left_to_the_user(sites):
    write_users_site(sites, "listen 443 ssl;")
    Path(sites[0].file).write_text(f"{sites[0].text}# mine")
    with pytest.raises(ConflictError, match="edited"):
        stale_addresses.correct(sites[1])
    assert [one.read_file() for one in sites] == [f"{sites[0].text}# mine", sites[1].text]


def test_deleted_site_is_to_be_written_again(monkeypatch, sites):
    Path(sites[0].file).unlink()
    assert check_sites(monkeypatch, sites) == [("fail", "sudo cert edit tv")]


@pytest.mark.parametrize("state", ["stale", "failed"])
def test_site_that_is_not_served_is_not_to_be_renewed(state):
    setup = ServiceDescription("wiki", backend="app:80").setup
    report = DeploymentReport("wiki", state, step="probe", detail="other", setup=setup)
    entry = deployments._describe_service("nas", report, 0, is_new=False)
    assert entry.command == "certmesh cert edit wiki"


def test_lines_of_the_user_are_found(sites, tmp_path):
    own = tmp_path / "certmesh.d/wiki.d/password.conf"
    own.parent.mkdir(parents=True)
    own.touch()
    own.with_suffix(".bak").touch()
    assert [one.describe_user_lines() for one in sites] == ["", str(own)]


@pytest.mark.parametrize("proxy", process.KINDS)
def test_command_of_a_site_suits_either_proxy(proxy):
    preset = presets.load()[proxy]
    config = ServiceDescription(
        "wiki",
        backend="app:80",
        place=preset.directory.format(label="wiki"),
        user=preset.user,
        unit=preset.unit,
        probes=(preset.probe,),
        crl_reload=False,
    )
    line = " ".join(add_command.list_words(config.entered))
    assert line == "cert add wiki --backend app:80 --allow everyone"
    assert "--user" in add_command.list_words(replace(config, user="www").entered)


def test_stopped_proxy_is_not_to_be_started_beside_the_other(monkeypatch):
    monkeypatch.setattr(process, "find", lambda kind: make_proxy(kind, ""))
    monkeypatch.setattr(process.container_program, "list_ports", lambda _: ({443}, {443}))
    assert "--for caddy" in process.build_stopped_error("nginx", "").hint


def test_name_of_a_service_on_another_host_can_be_moved():
    shared = shared_names.SharedName("tv.local", SimpleNamespace(host="birch"), "tv", True)
    with pytest.raises(NameNotAllowedError) as caught:
        shared_names.require_consent([shared], share=False)
    assert "cert revoke tv@birch" in caught.value.hint


def test_unset_networks_are_called_the_default():
    before = ServiceDescription("wiki", backend="app:80", networks=("any",))
    after = replace(before, networks=())
    lines = changes.list_changes(before, after, (), (), changes.ServiceChange())
    assert lines == ["--network: any -> default"]


def test_kill_while_a_name_is_added_leaves_the_command_and_the_probes(monkeypatch, tmp_path):
    monkeypatch.setattr(certs.ServiceFiles, "read_leaf", lambda _: SimpleNamespace(names=("a",)))
    service = certs.ServiceFiles("nas", tmp_path, "wiki")
    config = ServiceDescription("wiki", backend="app:80", probes=("tcp://127.0.0.1:443",))
    service.save(config, service.read_request())
    with publishing._pausing_probes(service, ("a", "b"), "certmesh cert add wiki"):
        left = service.read_config()
    assert (left.probes, left.unfinished) == ((), "certmesh cert add wiki")
    assert left.entered == config.entered
    assert service.read_config() == config


def test_locations_of_the_user_inherit_the_headers():
    for extras in ("/x", ""):
        text = kinds.TEMPLATES["nginx"].render(
            dataclasses.replace(SITE, check="c:1", extras=extras)
        )
        assert "proxy_set_header Remote-User $certmesh_user;" in text.partition("location / {")[0]
        assert "proxy_set_header" not in text.partition("location / {")[2].partition("location")[0]


@pytest.mark.parametrize("proxy", process.KINDS)
def test_file_without_a_record_is_adopted_only_unedited_and_with_its_guard(
    monkeypatch, tmp_path, proxy
):
    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path)
    site = dataclasses.replace(SITE, check="c:1", names=("wiki.local", "wiki.lan"))
    text = kinds.TEMPLATES[proxy].render(site)
    file = tmp_path / "site"
    file.write_text(text)
    current = Mock(proxy=make_proxy(proxy, ""), choose_file=lambda _: file)
    current.proxy.find_public_port = lambda: 443
    config = ServiceDescription("wiki", backend=SITE.backend, place=SITE.place)

    def build(check):
        return planning.build(Mock(), current, config, SITE.names, planning.Admission((), check))

    assert planning.has_unrecorded_guard(current, "wiki")
    plan = build("c:1")
    assert (plan.old.text, plan.old.names, plan.old.check) == (text, site.names, "c:1")
    assert plan.starts_list
    with pytest.raises(ConflictError):
        build("")
    file.write_text(f"{text}# mine")
    with pytest.raises(ConflictError) as refused:
        build("c:1")
    assert "--allow none" in refused.value.hint


def test_new_list_gets_the_names_of_the_site_with_its_backend(monkeypatch, tmp_path):
    former = site_records.SiteRecord("sync", "/h", "", "nginx", "", "", ("s.local",), SITE.backend)
    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path)
    monkeypatch.setattr(site_records, "list_all", lambda: [former])
    current = Mock(proxy=make_proxy("nginx", ""), choose_file=lambda _: tmp_path / "site")
    current.proxy.find_public_port = lambda: 443
    config = ServiceDescription("wiki", backend=SITE.backend, place=SITE.place)
    plan = planning.build(Mock(), current, config, SITE.names, planning.Admission((), "c:1"))
    assert plan.new.predecessor_names == former.names
