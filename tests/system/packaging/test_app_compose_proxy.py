"""A packaged host runs Caddy and its applications under the current Docker Compose."""

import json
import re
from pathlib import Path

import pytest
import yaml  # comes with schemathesis

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.polling import eventually
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.system.packaging import application_site, debian_host, engines
from tests.system.packaging.application_site import ApplicationSite
from tests.system.packaging.deployment_site import MEMBER, ROOT_PEM, WAIT_S

pytestmark = needs_debian_host
IMAGE = """
cd /srv/image
cp --parents -L $(ldd bin/caddy | grep -o '/[^ ]*') .
tar -c . | docker import -c 'ENV PATH=/bin HOME=/tmp' - caddy
"""
CADDY_OPTIONS = "{\nauto_https disable_certs\nskip_install_trust\n}\n"
"""Caddy must neither ask a public CA nor install a root of its own."""
CADDYFILE = "/srv/office/caddy/Caddyfile"
RELOAD_CADDY = "caddy reload --force --config /etc/caddy/Caddyfile"
RELOAD_OFFICE = f"cd /srv/office; docker compose exec -T caddy {RELOAD_CADDY} </dev/null"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    caddy = Path(find_program_or_skip_test("caddy"))
    with debian_host.boot_host(tmp_path_factory.mktemp("site")) as host:
        site = ApplicationSite(host)
        engines.install_compose_plugin(site)
        engines.install(site, "docker")
        site.copy_in(caddy, "/srv/image/bin/caddy")
        site.shell(IMAGE)
        install_certmesh(host)
        site.shell("certmesh init home --listen 127.0.0.2 </dev/null; certmesh up --timeout 3m")
        site.shell(f"certmesh ca export >{ROOT_PEM}")
        yield site


def paste(site, line, status=Exit.OK):
    done = site.host.run("env", "CERTMESH_OPERATOR=ann", "sh", "-c", line.removeprefix("sudo "))
    assert done.returncode == status, done.stdout + done.stderr
    return done


def start_project(site, name, services, options=""):
    common = {"image": "web", "restart": "unless-stopped", "stop_grace_period": "1s"}
    project = {"services": {label: common | one for label, one in services.items()}}
    site.write(f"/srv/{name}/compose.yaml", json.dumps(project))
    site.shell(f"cd /srv/{name}; docker compose up -d {options}")


def read_volumes(done):
    return yaml.safe_load(re.search(r"volumes:\n.*", done.stdout)[0])["volumes"]


def visit(site, name, phone=""):
    """Return the HTTP status and the page."""
    curl = ["curl", "-s", "-m20", "--noproxy", "*", "--cacert", ROOT_PEM, "-w", "%{http_code}"]
    curl += ["--cert", f"/root/{phone}.pem"] if phone else []
    curl += ["--connect-to", "::127.0.0.1:"]  # the host cannot resolve the names
    output = site.host.run(*curl, f"https://{name}.home.arpa").stdout
    return int(output[-3:]), output[:-3].strip()


def list_problems(site):
    return site.ask("certmesh", "status")["problems"]


def start_office(site):
    """Serve two applications through Caddy, with the recipe's command and its printed mount."""
    caddy = {
        "image": "caddy",
        "command": "caddy run --config /etc/caddy/Caddyfile",
        "ports": ["443:443"],
        "volumes": ["./caddy:/etc/caddy"],
    }
    services = {"caddy": caddy}
    for name in ("photos", "wiki"):
        site.shell(f"mkdir -p /srv/office/caddy /srv/office/{name}")
        site.write(f"/srv/office/{name}/index.html", name)
        services[name] = {"command": "httpd -f -p 80 -h /www", "volumes": [f"./{name}:/www"]}
    site.write(CADDYFILE, CADDY_OPTIONS)
    start_project(site, "office", services)

    add = next(one for one in application_site.read_recipe("caddy") if "--container" in one)
    names = "photos.home.arpa --name wiki.home.arpa"
    done = paste(site, add.replace("web.home.arpa", names), Exit.ATTENTION)
    caddy["volumes"] += read_volumes(done)
    site.write(CADDYFILE, CADDY_OPTIONS + format_open_site("wiki") + format_open_site("photos"))
    start_project(site, "office", services)


def format_open_site(name):
    tls = "tls /etc/ssl/certmesh/web/fullchain.pem /etc/ssl/certmesh/web/key.pem"
    return f"{name}.home.arpa {{\n{tls}\nreverse_proxy {name}:80\n}}\n"


def test_pasted_protection_refuses_a_revoked_phone_also_after_a_reboot(site):
    def require_protection():
        assert visit(site, "photos", "anna") == (200, "photos")
        assert visit(site, "photos", "ben")[0] == 403
        assert visit(site, "photos")[0] == 403
        assert visit(site, "wiki") == (200, "wiki")
        return True

    start_office(site)
    eventually(lambda: visit(site, "photos") == (200, "photos"))
    for phone in ("anna", "ben"):
        paste(site, f"certmesh device make {phone} --use client -o /root/{phone}.pem")

    options = "--for caddy --site photos.home.arpa --backend photos:80 --allow anna,ben"
    check = f"certmesh trust check --enable {options}"
    assert "strict_sni_host" in paste(site, check, Exit.CONFLICT).stderr
    chosen = CADDY_OPTIONS.replace("{\n", "{\nservers {\nstrict_sni_host insecure_off\n}\n")
    site.write(CADDYFILE, chosen + format_open_site("wiki") + format_open_site("photos"))
    site.shell(RELOAD_OFFICE)
    refusal = paste(site, check, Exit.CONFLICT)
    assert not refusal.stdout
    command = re.search(r"certmesh trust check .*", refusal.stderr)
    assert command, refusal.stderr
    done = paste(site, command[0])
    block = done.stdout
    assert "replace it" in done.stderr
    site.write(CADDYFILE, chosen + format_open_site("wiki") + block)
    site.shell(RELOAD_OFFICE)
    assert visit(site, "photos", "ben") == (200, "photos")
    findings = site.ask("certmesh", "doctor")["findings"]
    of_site = [one for one in findings if "photos.home.arpa:443" in one["detail"]]
    assert {one["state"] for one in of_site} == {"ok"}, of_site

    paste(site, "certmesh device revoke ben --yes")
    eventually(require_protection)
    site.host.reboot()
    eventually(require_protection, WAIT_S)
    eventually(lambda: not list_problems(site), WAIT_S)


def start_blog(site, name, ports, probe):
    """Give a project's nginx its certificate, and return the project's services."""
    web = {"command": "sh /etc/nginx/start", "ports": ports, "volumes": [".:/etc/nginx"]}
    engines.configure(site, name, 8443)
    start_project(site, name, {name: web})
    add = f"certmesh cert add {name} --name {name}.home.arpa --container {name} --probe {probe}"
    web["volumes"] += read_volumes(paste(site, add, Exit.ATTENTION))
    start_project(site, name, {name: web})
    return {name: web}


def test_renewal_reaches_a_replica_that_was_added_later(site):
    def fetch_serial(number):
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        address = site.shell(f"docker inspect -f '{template}' shop-shop-{number}").strip()
        return site.fetch_serial("shop", 8443, address=address)

    start_project(site, "shop", start_blog(site, "shop", [], "none"), "--scale shop=2")
    first = eventually(lambda: fetch_serial(2))
    renewed = site.renew("shop")
    assert fetch_serial(1) == fetch_serial(2) == renewed != first


def test_status_shows_a_renamed_project_and_its_command_repairs_it(site):
    def get_deployment():
        return site.get_deployment("blog", MEMBER)

    start_blog(site, "blog", ["8444:8443"], 8444)
    eventually(lambda: get_deployment()["state"] == "served", WAIT_S)
    site.shell("cd /srv/blog; docker compose down; docker compose -p news up -d")
    eventually(lambda: "news-blog-1" in get_deployment().get("command", ""), WAIT_S)

    findings = site.ask("certmesh", "doctor")["findings"]
    assert len([one for one in findings if "news-blog-1" in one["detail"]]) == 1
    status = paste(site, "certmesh status", Exit.ATTENTION).stdout
    paste(site, re.search(r"certmesh cert edit blog --container [\w-]+", status)[0])
    assert site.renew("blog") == site.fetch_serial("blog", 8444)
    eventually(lambda: get_deployment()["state"] == "served", WAIT_S)


def test_port_from_a_range_is_refused_before_a_restart_moves_it(site):
    site.shell("mkdir /srv/pool")
    web = {"command": "sleep 1d", "ports": ["8450-8459:8443"]}
    start_project(site, "pool", {"pool": web})
    port = site.shell("docker port pool-pool-1 8443").split()[0].rpartition(":")[2]
    add = f"certmesh cert add pool --name pool.home.arpa --container pool --probe {port}"
    assert f"{port}:8443" in paste(site, add, Exit.CONFLICT).stderr
    start_project(site, "pool", {"pool": web | {"ports": [f"{port}:8443"]}})
    assert read_volumes(paste(site, add, Exit.ATTENTION))
