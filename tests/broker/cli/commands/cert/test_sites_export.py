"""`cert export`, from records and descriptions that the tests write. No proxy runs here."""

import json
import tomllib
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services import presets, saved_options
from broker.cli.commands.cert.services.declared import lists, reading
from broker.common.deploy.messages import Source
from broker.common.deploy.service import CommandRequest, SavedService, ServiceDescription
from broker.common.errors import FileRejectedError, UnavailableError
from broker.common.host import service_files
from broker.common.proxy import site_records
from broker.common.proxy.site_records import SiteRecord
from broker.common.runtime.exit_codes import Exit

pytestmark = pytest.mark.usefixtures("real_mesh")


@pytest.fixture
def host(home, tmp_path, monkeypatch):
    """A host whose node is not root. `destinations` stands for the root helper's records."""
    services = tmp_path / "services"
    services.mkdir()
    destinations = {}
    helper = SimpleNamespace(read_description=destinations.get)
    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path)
    monkeypatch.setattr(service_files, "find_directory", lambda *_: services)
    monkeypatch.setattr(saved_options, "root_helper", SimpleNamespace(find=lambda _: helper))
    monkeypatch.setattr(saved_options, "outranks_node", lambda _: True)

    def tell_node(config, names=()):
        saved = SavedService(config, CommandRequest(names=names))
        (services / f"{config.label}.json").write_bytes(saved.encode())

    def add_service(config, names=()):
        tell_node(config, names)
        destinations[config.label] = config.destination

    def add_site(label, *, probes=("tcp://127.0.0.1:443",), **fields):
        place = f"/etc/ssl/certmesh/{label}"
        record = SiteRecord(
            *(label, str(home / "atlas"), "", "nginx", str(tmp_path / "site.conf"), place),
            names=(f"{label}.local",),
            backend="127.0.0.1:3000",
            text="x",
        )
        record = replace(record, **fields)
        (tmp_path / f"{label}.json").write_bytes(msgspec.json.encode(record))
        config = ServiceDescription(
            label, place=place, user="root", unit="nginx", crl_reload=False, probes=probes
        )
        config = replace(config, backend=record.backend, **record.site_options)
        add_service(config)
        return config

    return SimpleNamespace(tell_node=tell_node, add_service=add_service, add_site=add_site)


def export_tables(certmesh):
    done = certmesh("cert", "export")
    assert done.status == Exit.OK, done.err
    reading.parse(done.out.encode(), Path("sites.toml"))
    return tomllib.loads(done.out)


def test_sites_share_defaults_and_name_no_proxy(host, certmesh, monkeypatch):
    people = ('Zoë "Z" O\'Neil\\ \U0001f600', "host:nas")
    monkeypatch.setattr(lists, "read", lambda _api, labels: dict.fromkeys(labels, people))
    host.add_site("wiki", networks=("10.0.0.0/8",), probes=())
    host.add_site("photos", networks=("10.0.0.0/8",), check="127.0.0.1:7646", is_exposed=True)
    backend = {"backend": "127.0.0.1:3000"}
    assert export_tables(certmesh) == {
        "defaults": {"domain": "local", "network": "10.0.0.0/8"},
        "sites": {
            "photos": backend | {"allow": list(people), "backend-exposed": True},
            "wiki": backend | {"allow": ["everyone"], "probe": "none"},
        },
    }


def test_guard_without_people_admits_nobody(host, certmesh):
    host.add_site("cloud", is_kept=True, check="127.0.0.1:7646", names=("cloud.example.org",))
    assert export_tables(certmesh)["guards"]["cloud"] == {
        "name": "cloud.example.org",
        "for": "nginx",
        "backend": "127.0.0.1:3000",
        "allow": [],
    }


def test_node_cannot_change_what_root_will_do(host, certmesh):
    site = host.add_site("photos", check="127.0.0.1:7646")
    service = ServiceDescription("db.local", place="/srv/db", user="db", unit="db")
    host.add_service(service)
    before = export_tables(certmesh)
    forged = {"place": "/etc/sudoers.d", "user": "certmesh", "unit": "ssh", "pkcs12": True}
    forged["source"] = Source("/etc/shadow")
    host.tell_node(replace(site, backend="127.0.0.1:2375", networks=("any",), **forged))
    host.tell_node(replace(service, **forged))
    assert export_tables(certmesh) == before


@pytest.mark.parametrize("fields", [{"place": "/etc/sudoers.d"}, {"backend": "127.0.0.1:2375"}])
def test_service_without_a_record_is_left_out(host, certmesh, fields):
    host.tell_node(ServiceDescription("forged", **fields))
    done = certmesh("cert", "export")
    assert (done.status, tomllib.loads(done.out)) == (Exit.ATTENTION, {})
    assert "forged is left out" in done.err


def fail_to_read(*_):
    raise UnavailableError("no primary")


@pytest.mark.parametrize("read", [fail_to_read, lambda *_: {"photos": ("everyone",)}])
def test_list_is_never_exported_as_an_open_site(host, certmesh, monkeypatch, read):
    monkeypatch.setattr(lists, "read", read)
    host.add_site("photos", check="127.0.0.1:7646")
    done = certmesh("cert", "export")
    assert done.status == Exit.ATTENTION
    with pytest.raises(FileRejectedError, match="photos lacks allow"):
        reading.parse(done.out.encode(), Path("sites.toml"))


@pytest.mark.long
def test_service_keeps_its_options_but_not_its_command(host, certmesh):
    config = ServiceDescription(
        "db", place="/srv/db", user="db", root_command=("login", "hunter2"), probe_wait_ms=90_000
    )
    host.add_service(replace(config, probes=("tcp://127.0.0.1:1",)), names=("db.local", "10.0.0.1"))
    answer = json.loads(certmesh("cert", "export", "--json").out)
    assert "hunter2" not in str(answer)
    assert "COMMAND" in answer["notes"][0]
    (entry,) = reading.parse(answer["text"].encode(), Path("sites.toml"))
    assert entry.names == ("db.local", "10.0.0.1")
    assert entry.options == {
        "place": "/srv/db",
        "user": "db",
        "probes": ("tcp://127.0.0.1:1",),
        "probe_wait_ms": 90_000,
    }


def test_command_of_a_preset_becomes_the_preset(host, certmesh):
    script = presets.load()["traefik"].command.format(directory="/srv/web")
    host.add_service(ServiceDescription("web", place="/srv/web", root_command=("sh", "-c", script)))
    table = export_tables(certmesh)["services"]["web"]
    assert table == {"for": "traefik", "to": "/srv/web", "probe": "none"}
