"""Three packaged nodes, each on another Debian release, lose their primary."""

from contextlib import ExitStack

import pytest

from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.polling import eventually
from tests.support.postgres_cluster import BINARIES
from tests.system.packaging.debian_host import boot_host, run_json
from tests.system.packaging.lan import NETWORK, open_lan
from tests.system.packaging.platforms.hosts import CERTMESH, UP, WAIT_S, prepare_platform, shell

pytestmark = needs_debian_host
SUITES = {"atlas": "trixie", "birch": "bullseye", "cedar": "bookworm"}
DATABASE_URL = "postgresql://postgres@db/postgres?sslrootcert=system"
DATABASE = """
install --directory --owner=postgres /srv/pg; cd /srv/pg
as() { setpriv --reuid=postgres --regid=postgres --clear-groups "$@" >&2; }
as "$0/initdb" --pgdata=. --auth=trust --locale=C --encoding=UTF8 --no-sync
as openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db \\
    -keyout server.key -out server.crt
echo hostssl all all samenet trust >>pg_hba.conf
as "$0/pg_ctl" -D /srv/pg -l log -o "-k /srv/pg -c listen_addresses=db -c ssl=on" start
cat server.crt
"""
needs_postgres = pytest.mark.skipif(not BINARIES, reason="PostgreSQL is not installed")


@pytest.fixture
def boot(tmp_path):
    addresses = {name: f"{NETWORK}.{n}" for n, name in enumerate((*SUITES, "db"), 1)}
    lines = (f"{address} {name}\n" for name, address in addresses.items())
    (tmp_path / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))
    with ExitStack() as stack:
        lan = stack.enter_context(open_lan(tmp_path / "hosts"))

        def boot(name, system):
            (tmp_path / name).mkdir()
            host = stack.enter_context(boot_host(tmp_path / name, system))
            lan.connect(host, name, addresses[name])
            return host

        yield boot


@pytest.mark.parametrize("ledger", ["sqlite", pytest.param("postgresql", marks=needs_postgres)])
def test_standby_takes_over_and_renews_a_member(boot, ledger):
    atlas, birch, cedar = (boot(name, prepare_platform(suite)) for name, suite in SUITES.items())
    for host in (atlas, birch, cedar):
        install_certmesh(host)
    settings = ()
    if ledger == "postgresql":
        root = boot("db", "/").check_output("sh", "-ec", DATABASE, str(BINARIES[-1].parent))
        for host in (atlas, birch):
            shell(host, f"echo '{root}' >>/etc/ssl/certs/ca-certificates.crt")
        settings = ("--setting", f'broker.database="{DATABASE_URL}"')
    atlas.check_output(*CERTMESH, "init", "home", "--yes", *settings)
    atlas.check_output(*CERTMESH, *UP)
    for name, host, options in (("birch", birch, settings), ("cedar", cedar, ())):
        invite = run_json(atlas, *CERTMESH, "invite", "create", name)["invite"]
        host.check_output("certmesh", "join", invite, "--yes", *options)
        host.check_output("certmesh", *UP)
    atlas.check_output(*CERTMESH, "standby", "nominate", "birch", "--wait", "3m", "--yes")
    assert atlas.path_exists("/var/lib/certmesh/ledger.db") == (ledger == "sqlite")
    show_serial = "openssl x509 -noout -serial -in /etc/certmesh/certs/cedar/live/fullchain.pem"
    before = shell(cedar, show_serial)

    atlas.power_off()

    eventually(lambda: "birch is the primary" in cedar.run("certmesh", "status").stdout, WAIT_S)
    cedar.check_output("certmesh", "cert", "renew", "--timeout", "3m")
    assert shell(cedar, show_serial) != before
    birch.check_output("certmesh", "audit", "verify")
