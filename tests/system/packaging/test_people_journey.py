"""An operator with only a browser decides who opens the sites of two hosts.

The CA, nginx and Caddy each have a packaged host. Each phone is a Chromium with its own profile.
"""

import base64
import json
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.pages.browser import launch_profile, write_chromium_wrapper
from tests.support.polling import eventually
from tests.system.packaging.debian_host import boot_host, install_debian_packages
from tests.system.packaging.lan import NETWORK, open_lan
from tests.system.packaging.proxy_host import CADDY_OPTIONS

pytestmark = [pytest.mark.timeout(1800), *needs_debian_host, pytest.mark.long]

ADDRESSES = {"atlas": f"{NETWORK}.1", "birch": f"{NETWORK}.2", "cedar": f"{NETWORK}.3"}
SITES = {"wiki": ("birch", "nginx"), "photos": ("cedar", "caddy")}
RESOLVER = "--host-resolver-rules=" + ",".join(
    f"MAP {site}.local {ADDRESSES[host]}" for site, (host, _) in SITES.items()
)
APPLICATION = """
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Greeter(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"hello {self.headers['Remote-User']}".encode())

    do_HEAD = do_GET

ThreadingHTTPServer(("127.0.0.1", 3000), Greeter).serve_forever()
"""
WAIT_S = 180
PHONE = {"width": 390, "height": 780}


class Office:
    def __init__(self, stack, directory):
        self.stack = stack
        self.directory = directory
        self.hosts = {}
        self.phones = 0
        (directory / "hosts").write_text("127.0.0.1 localhost\n")
        self.lan = stack.enter_context(open_lan(directory / "hosts"))
        self.chromium = stack.enter_context(sync_playwright()).chromium
        self.on_lan = write_chromium_wrapper(directory / "on-lan", self.lan.network_namespace)

    def boot(self, name, disk, *packages):
        (self.directory / disk).mkdir()
        host = self.hosts[name] = self.stack.enter_context(boot_host(self.directory / disk))
        self.lan.connect(host, name, ADDRESSES[name])
        if packages:
            install_debian_packages(host, *packages)
        install_certmesh(host)
        return host

    def run(self, name, line):
        command = ("certmesh", "--operator=ann", "--json", *line.split())
        return json.loads(self.hosts[name].check_output(*command))

    def open_dashboard(self):
        """Return a page in a browser on the CA's machine."""
        namespace = Path(f"/proc/{self.hosts['atlas'].pid}/ns/net")
        program = write_chromium_wrapper(self.directory / "on-atlas", namespace)
        browser = self.stack.enter_context(closing(self.chromium.launch(executable_path=program)))
        page = browser.new_page()
        page.goto(self.run("atlas", "open --no-https")["url"])
        page.wait_for_url("**/")
        return page

    def scan_code(self, page):
        """Set a phone up from the link beside the QR code. Return it, and the sites it was told."""
        self.phones += 1
        home = self.directory / f"phone-{self.phones}"
        url = page.locator("#code pre").inner_text()
        password = page.locator("#password pre").inner_text()
        with closing(self.chromium.launch(executable_path=self.on_lan)) as browser:
            link = browser.new_page(viewport=PHONE)
            link.goto(url)
            offered = link.locator("#sites a").all_inner_texts()
            for name, file in (("Download the root", "root"), ("your certificate", "identity")):
                with link.expect_download() as download:
                    link.get_by_role("link", name=name).first.click()
                download.value.save_as(home / file)
        files = (home, home / "root", home / "identity", password)
        phone = launch_profile(self.chromium, self.on_lan, *files, RESOLVER)
        return self.stack.enter_context(closing(phone)), offered


def visit(phone):
    """Return the applications' greetings by site. Every other site must say whom to ask."""
    greetings = {}
    with closing(phone.new_page()) as page:
        for site, (host, _) in SITES.items():
            if page.goto(f"https://{site}.local/").status == 200:
                greetings[site] = page.inner_text("body")
            else:
                assert f"the administrator of {host}" in page.inner_text("main")
    return greetings


def wait_for(phone, **people):
    expected = {site: f"hello {person}" for site, person in people.items()}
    eventually(lambda: visit(phone) == expected, WAIT_S)


def open_person(page, person=""):
    page.get_by_role("link", name="People").first.click()
    page.get_by_role("link", name=person or "Add a person", exact=True).click()


def add_person(office, page, person, *sites, label=""):
    open_person(page)
    page.get_by_label("Person", exact=True).fill(person)
    page.locator("input[name=label]").fill(label)
    for site in sites:
        page.get_by_label(f"{site} on").check()
    page.get_by_role("button", name="Show the QR code").click()
    phone, offered = office.scan_code(page)
    assert offered == [f"{site}.local" for site in sorted(sites)]
    return phone


@pytest.fixture
def office(tmp_path):
    expect.set_options(timeout=WAIT_S * 1000)
    with ExitStack() as stack:
        office = Office(stack, tmp_path)
        office.boot("atlas", "atlas")
        office.run("atlas", "init home --yes --kit /root/kit.txt")
        office.run("atlas", "up --timeout=3m")
        for site, (name, proxy) in SITES.items():
            host = office.boot(name, name, proxy)
            if proxy == "caddy":
                host.check_output("tee", "/etc/caddy/Caddyfile", given=CADDY_OPTIONS.encode())
                host.check_output("systemctl", "restart", "caddy")
            host.check_output("systemd-run", "python3", "-c", APPLICATION)
            invite = office.run("atlas", f"invite create {name} --below local --yes")["invite"]
            office.run(name, f"join {invite} --yes")
            office.run(name, "up --timeout=3m")
            office.run(name, f"cert add {site} --backend 3000 --allow none --yes")
        yield office


def test_each_phone_opens_its_own_sites_through_a_restore_and_a_departure(office):
    page = office.open_dashboard()
    anna = add_person(office, page, "anna", "wiki", "photos")
    ben = add_person(office, page, "ben", "photos")
    wait_for(anna, wiki="anna", photos="anna")
    wait_for(ben, photos="ben")

    open_person(page, "ben")
    page.get_by_role("link", name="ben-phone", exact=True).click()
    page.get_by_text("Revoke ben-phone…").click()
    page.get_by_label("Reason").fill("lost")
    page.get_by_role("button", name="Revoke ben-phone").click()
    open_person(page, "ben")
    page.get_by_role("link", name="Add a phone").click()
    page.locator("input[name=label]").fill("ben-phone")
    page.get_by_role("button", name="Show the QR code").click()
    replacement, _ = office.scan_code(page)
    wait_for(replacement, photos="ben")
    assert visit(ben) == {}

    office.run("atlas", "backup create -o /root/home.cmbackup")
    open_person(page, "anna")
    page.get_by_label("wiki on").uncheck()
    page.get_by_role("button", name="Save sites").click()
    expect(page.locator("#saved .tag")).to_have_text("enforced")
    assert visit(anna) == {"photos": "hello anna"}
    page.context.browser.close()  # it would keep the lost machine's address on the network
    restore(office)

    def has_returned_the_withdrawal():
        if "wiki" in visit(anna):
            pytest.fail("the restore let anna back in")
        done = office.hosts["atlas"].run("certmesh", "person", "list", "--json")
        sites = json.loads(done.stdout).get("sites", ())
        return [(one["admitted"], one["state"]) for one in sites][1:] == [([], "enforced")]

    eventually(has_returned_the_withdrawal, 2 * WAIT_S)
    assert visit(anna) == {"photos": "hello anna"}

    page = office.open_dashboard()
    open_person(page, "ben")
    page.get_by_role("link", name="End access").click()
    page.get_by_label("Reason").fill("left")
    page.get_by_role("button", name="End access").click()
    wait_for(replacement)
    namesake = add_person(office, page, "ben", label="ben-phone")
    wait_for(add_person(office, page, "cleo", "wiki", "photos"), wiki="cleo", photos="cleo")
    assert visit(namesake) == {}


def restore(office):
    """Replace the CA's machine with a new one that has only the backup and the kit."""
    files = {name: read_file(office.hosts["atlas"], name) for name in ("home.cmbackup", "kit.txt")}
    office.hosts["atlas"].power_off()
    new = office.boot("atlas", "new")
    for name, content in files.items():
        new.check_output("sh", "-c", f"umask 077; cat >/root/{name}", given=content)
    office.run("atlas", "backup restore /root/home.cmbackup --kit-file /root/kit.txt --yes")
    new.run("certmesh", "up", "--no-wait")


def read_file(host, name):
    return base64.b64decode(host.check_output("base64", f"/root/{name}"))
