"""Note the names of this host's services that may not work in a browser."""

from collections.abc import Iterator

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node import local_names, service_dns
from broker.common.display import wildcards
from broker.common.host import service_files

NAME = "names"


def check_service_names(node: DoctorContext) -> Iterator[Finding]:
    if node.membership is None:
        return
    directory = service_files.find_directory(node.paths, node.membership.host)
    servers = service_dns.read_servers(node.settings, directory)
    if wildcards.list_problems(name for one in servers for name in one.names):
        yield Finding(NAME, "note", wildcards.REJECTION, wildcards.REMEDY)
    for note in service_dns.find_service_notes(servers):
        yield Finding(NAME, "note", note.detail, note.hint)
    services = service_dns.list_local_names(directory)
    for one in local_names.check(node.paths, node.settings, services):
        if one.hint:
            yield Finding(NAME, "note", f"{one.name} {one.label[0]}: {one.detail}", one.hint)
