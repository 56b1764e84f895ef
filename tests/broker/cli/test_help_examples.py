"""Run each example in `--help` that needs no machine, in a new in-process mesh."""

import shlex
import socket
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import click
import pytest

from broker.cli.commands import acme
from broker.cli.context import CLIContext
from broker.common.runtime.exit_codes import Exit
from broker.wire.cluster.reclaim import ReclaimCA
from tests.support.cli.real_console import InProcessRequester, running_console
from tests.support.help_examples import find_key, list_examples
from tests.support.login import helpers as login
from tests.support.login.servers import serve_fake_provider
from tests.support.mesh import (
    backup_helpers,
    domain_grants,
    rebuilt_mesh,
    rollover_steps,
    site_lists,
    totp,
)
from tests.support.mesh.in_process_broker import PASSPHRASE, make_csr
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.key_slot_helpers import get_newest_key_slot_id
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.mesh.ssh_helpers import make_ssh_public_key

pytestmark = pytest.mark.long
NEWEST_CRL = 2**52


class Scene:
    """The primary atlas, the standby birch with wiki and photos, the member cedar, and anna."""

    def __init__(self, request, stack, mesh):
        self.request, self.stack, self.mesh = request, stack, mesh
        self.certmesh = request.getfixturevalue("certmesh")
        self.monkeypatch = request.getfixturevalue("monkeypatch")
        self.node = atlas = mesh["atlas"]
        self.placeholders = {}
        self.servers = set()
        self.answers = {"new": lambda: "copper lantern orbit seven"}
        backup_helpers.run_backups_in_process(atlas.broker)
        site_lists.make_device(atlas, "phone-anna", "anna")
        site_lists.add_site(mesh, "birch", "photos", "anna")
        site_lists.add_site(mesh, "birch", "wiki")
        Path("recovery-kit.txt").write_text(atlas.broker.creation.recovery)
        Path("printer.csr").write_bytes(make_csr("printer"))
        Path("id_ed25519.pub").write_text(make_ssh_public_key())

    def run(self, line):
        words = [self.placeholders.get(word, word) for word in shlex.split(line)]
        with running_console(self.node.broker, self.step):
            done = self.certmesh("--home", str(self.node.broker.paths.home), *words)
        assert done.status == Exit.OK, f"{line}\n{done.out}{done.err}"
        return done

    def answer(self, question, **_options):
        found = [answer for word, answer in self.answers.items() if word in question.lower()]
        return found[-1]() if found else PASSPHRASE

    def step(self):
        site_lists.report_check(self.mesh["birch"], "photos", "wiki", crl_number=NEWEST_CRL)
        self.mesh.run(self.mesh.step_ms)


def move_to_birch(scene):
    scene.node = scene.mesh["birch"]


def take_backup(scene):
    scene.placeholders["BACKUP_FILE"] = str(backup_helpers.take_backup(scene.node.broker))


def sign_in(scene):
    login.enable(scene.node)
    login.sign_in(scene.node, "anna@example.org")


def start_provider(scene):
    provider = scene.stack.enter_context(serve_fake_provider(scene.node.broker, Path.cwd()))
    scene.placeholders["https://id.home.arpa"] = provider.issuer
    scene.servers.add(("127.0.0.1", urlsplit(provider.issuer).port))
    scene.monkeypatch.setattr(acme, "ensure_listening", lambda _ctx: True)  # no worker runs here


def start_rollover(scene):
    rollover_steps.start_rollover(scene.mesh)


def choose_slot(scene):
    scene.placeholders["ID"] = get_newest_key_slot_id(scene.node.broker, "passphrase")


def choose_review(scene):
    scene.placeholders["ID"] = scene.run("review list --json").body["reviews"][0]["review_id"]


def request_name(scene):
    domain_grants.queue(scene.mesh, "cedar", "web.home.arpa", label="web")


def make_phone_file(scene):
    made = scene.run("device make phone --use client -o phone.p12 --json")
    scene.answers["password"] = lambda: made.body["password"]


def use_authenticator(scene):
    keys = scene.node.broker.subsystems.authority.keys
    scene.answers["code"] = lambda: totp.generate_totp_code(keys.rotation.secret)


def replace_ca_by_mistake(scene):
    """Restore atlas on a spare machine, which fences the real one and is then switched off."""
    (home := Path.cwd() / "rebuilt").mkdir()
    scene.mesh = mesh = rebuilt_mesh.RebuiltMesh.open(home, scene.mesh.clock, "birch")
    mesh.run(7_000)
    backup = backup_helpers.take_backup(mesh["atlas"].broker)
    spare = mesh.rebuild(backup, mesh.take_image())
    mesh.boot(rebuilt_mesh.OLD)
    mesh.run(60_000, until=lambda: rebuilt_mesh.is_fenced(mesh))
    spare.down = True
    scene.node = mesh[rebuilt_mesh.OLD]
    Path("recovery-kit.txt").write_text(scene.node.broker.creation.recovery)
    send = InProcessRequester._send

    def send_while_mesh_runs(requester, request, request_id):
        if isinstance(request, ReclaimCA):
            return mesh.reclaim(kit=request.kit, force=request.force, dry_run=request.dry_run)
        return send(requester, request, request_id)

    scene.monkeypatch.setattr(InProcessRequester, "_send", send_while_mesh_runs)


def use_fake_systemd(scene):
    scene.request.getfixturevalue("fake_systemd_machine")


SSH_USER = "ssh sign anna id_ed25519.pub --role admins"
PRINTER = "device sign printer printer.csr --name printer.home.arpa -o printer.pem"
BEN = "device make phone-ben --owner ben --use client -o phone-ben.p12"
PREPARATIONS = {
    **dict.fromkeys(("invite create", "enrollment close", "version"), ()),
    **dict.fromkeys(("cert grant", "cert dns", "cert list", "cert path", "cert revoke"), ()),
    **dict.fromkeys(("person", "device list", "device show", "device sign"), ()),
    **dict.fromkeys(("device revoke", "dashboard grant", "ssh sign", "ssh list"), ()),
    **dict.fromkeys(("host list", "host show", "host names", "host revoke", "approval list"), ()),
    **dict.fromkeys(("standby", "review list", "backup copies", "backup create", "audit"), ()),
    **dict.fromkeys(("ca show", "ca unlock", "ca renew", "ca export", "ca reissue"), ()),
    **dict.fromkeys(("ca policy", "ca slot", "ca share-root-key", "ca rollover start"), ()),
    "person allow": (BEN, "device make kiosk --use client -o kiosk.p12"),
    "person assign": (BEN, "device make ipad --owner carl --use client -o ipad.p12"),
    "login": (sign_in,),
    "login enable": (start_provider,),
    "cert inspect": (make_phone_file,),
    "cert revoke printer.pem": (PRINTER,),
    "device names": (PRINTER,),
    "ssh export": (SSH_USER,),
    "ssh revoke": (SSH_USER,),
    "ssh revoke-ca": (SSH_USER, start_rollover, "ca rollover finish"),
    "enrollment rotate-totp": (use_authenticator,),
    "dashboard withdraw": ("dashboard grant anna",),
    "host names cedar --remove-below": ("host names cedar --below local",),
    "host reach": ("host revoke cedar",),
    "approval approve": (request_name,),
    "standby promote": (move_to_birch,),
    "review": (replace_ca_by_mistake, "ca reclaim --kit-file recovery-kit.txt", choose_review),
    "drill primary-loss": (move_to_birch,),
    "drill restore": (take_backup,),
    "backup list": (take_backup,),
    "backup verify": (take_backup,),
    "ca slot remove": ("ca slot add passphrase", choose_slot),
    "ca rollover": (start_rollover,),
    "service install": (use_fake_systemd,),
    "ca reclaim": (replace_ca_by_mistake,),
}
"""What an example needs beyond the `Scene`: command lines, and functions of the scene."""


@pytest.fixture
def scene(request, home, monkeypatch):
    """The operator sits at a terminal, and confirms everything."""
    connect = socket.socket.connect

    def connect_within_scene(client, address):
        assert client.family == socket.AF_UNIX or address in scene.servers, "this needs a machine"
        connect(client, address)

    monkeypatch.chdir(home)
    with install_fake_clock() as clock, ExitStack() as stack:
        mesh = RolloverMesh.begin(home, clock, "birch", "cedar")
        mesh.nominate_standby("birch")
        scene = Scene(request, stack, mesh)
        monkeypatch.setattr(CLIContext, "is_interactive", True)
        monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
        monkeypatch.setattr(click, "prompt", scene.answer)
        monkeypatch.setattr(socket.socket, "connect", connect_within_scene)
        yield scene


@pytest.mark.parametrize("example", list_examples(need_machine=False))
def test_example_succeeds(scene, example):
    key = find_key(example, PREPARATIONS)
    assert key, "add the command to PREPARATIONS, or to MACHINE_COMMANDS"
    for step in PREPARATIONS[key]:
        if callable(step):
            step(scene)
        else:
            scene.run(step)
    scene.run(example)
