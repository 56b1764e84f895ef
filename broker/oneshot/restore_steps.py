"""List what a restored host had on its old machine, apart from services, and must set up again."""

from collections.abc import Iterator

from broker.host.addresses import is_local_address
from broker.ledger.ledger import Ledger
from broker.ledger.rows import MemberRow
from broker.node.deployments import load_saved_reports
from broker.pki.seal_format import SealedKeys
from broker.wire.hostname import is_ip_address


def iter_steps(ledger: Ledger, own: MemberRow, sealed: SealedKeys) -> Iterator[str]:
    report = load_saved_reports(ledger).get_host(own.member_id)
    if gone := [name for name in own.sans if is_ip_address(name) and not is_local_address(name)]:
        removals = " ".join(f"--remove {address}" for address in gone)
        yield f"update DNS, and run: certmesh host names {own.host} --add NEW_IP {removals}"
    if ledger.list_ssh_certificates_of_holder(own.member_id):
        yield "set up SSH again, with any --allow options that it had: certmesh ssh enable"
    if report.has_check:
        yield "set up the client certificate check again: certmesh trust check --enable"
    if report.has_hooks:
        yield "install the programs that its hooks run, and repeat: certmesh hook add"
    if sealed.list_key_slots_of_kinds("systemd", "totp", "peer"):
        yield "add the unlock methods that were tied to the old machine: certmesh ca slot add"
