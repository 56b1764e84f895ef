"""Give services lists, and ask a host's own copy of them whom it admits."""

from cryptography import x509

from broker.common.sealed_lists import HostLists
from broker.server.authority.sites import lists
from broker.server.authority.sites.visitors import Identity
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    GuestCertificateIssued,
    GuestView,
    IssueGuestCertificate,
)
from broker.wire.ids import Service
from broker.wire.journal.records.login import PersonRegistered
from broker.wire.people import sites
from broker.wire.people.end_access import EndAccess, EndAccessAnswer
from broker.wire.people.lost_lists import ListsRestored, RestoreLists
from broker.wire.revocation.checks import CheckState, GetCheckState
from broker.wire.revocation.site_lists import (
    LABEL_LENGTH_MAX,
    GetSiteLists,
    SiteChecks,
    SiteListsReply,
)
from tests.support.mesh.in_process_broker import make_csr
from workers.shared.certificates.revoked import read_identity


def make_device(node, label, person="", **options):
    """Return the holder ID in a new client device's certificate."""
    request = IssueGuestCertificate(
        label, make_csr(label), use="client", person=person, operator="ann", **options
    )
    issued = node.ask(Service.CONSOLE, request, GuestCertificateIssued).issued
    return read_identity(x509.load_der_x509_certificate(issued.leaf)).holder_id


def add_service(mesh, host, label):
    names = (f"{label}-{host}.local",)
    request = AuthorizeServiceCertificate(label=label, host=host, names=names, operator="ann")
    mesh.primary().ask(Service.CONSOLE, request, GuestView)


def start_list(mesh, host, label, *names, **options):
    request = sites.StartSiteList(names=names, label=label, peer=mesh[host].peer, **options)
    return mesh.primary().ask(Service.GATEWAY, request, sites.SiteListStarted)


def empty_list(mesh, host, label):
    request = sites.StartSiteList(empty=True, label=label, peer=mesh[host].peer)
    return mesh.primary().ask(Service.GATEWAY, request, sites.SiteListStarted).removed


def add_site(mesh, host, label, *names):
    add_service(mesh, host, label)
    return start_list(mesh, host, label, *names)


def allow(node, person, *names, **options):
    request = sites.ChangeSites(person, allow=names, operator="ann", **options)
    return node.ask(Service.CONSOLE, request, sites.SitesChanged)


def disallow(node, person, *names, **options):
    request = sites.ChangeSites(person, disallow=names, operator="ann", **options)
    return node.ask(Service.CONSOLE, request, sites.SitesChanged)


def restore_lists(node, *names, **options):
    return node.ask(Service.CONSOLE, RestoreLists(names, operator="ann", **options), ListsRestored)


def end_person(node, person, **options):
    return node.ask(Service.CONSOLE, EndAccess(person, operator="ann", **options), EndAccessAnswer)


def list_sites(node):
    view = node.ask(Service.CONSOLE, sites.ListSites(), sites.SitesView)
    return {site.site: site.admitted for site in view.sites}


def load_lists(node):
    reply = node.ask(Service.GATEWAY, GetSiteLists(), SiteListsReply)
    return HostLists(reply.lists, reply.member_id)


def find_user(node, label, holder_id):
    """Return the `Remote-User` that this node's lists give a holder, or None."""
    return load_lists(node).find_user(label, holder_id)


def report_check(node, *labels, crl_number=0):
    """Report, as the check does, that it has loaded the lists and is asked about these sites."""
    reply = node.ask(Service.GATEWAY, GetSiteLists(), SiteListsReply)
    report = SiteChecks(reply.term, reply.bundle_sequence, labels)
    node.ask(Service.GATEWAY, GetCheckState("", crl_number, report), CheckState)


def fill_lists(mesh):
    """Reach every limit at once, with the longest names. Return the people and atlas's services.

    Each person has a sign-in. They are journaled directly, because requests would take minutes.
    """
    atlas = mesh["atlas"]
    ledger = atlas.broker.ledger
    people = [f"{n:03}".ljust(sites.NAME_BYTES_MAX, "p") for n in range(sites.HOLDERS_MAX)]
    labels = [
        f"s{n:03}".ljust(LABEL_LENGTH_MAX - len("-atlas"), "s") for n in range(sites.SITES_MAX)
    ]
    for label in labels:
        add_service(mesh, "atlas", label)

    def append(batch):
        for number, person in enumerate(people):
            batch.append(PersonRegistered(f"{number:032x}", person, "issuer", person), "test")
        entries = [
            (n % len(people), n * len(labels) // sites.GRANTS_MAX) for n in range(sites.GRANTS_MAX)
        ]
        for index, label in enumerate(labels):
            guest = ledger.find_service(atlas.peer.member_id, label)
            admitted = [Identity(people[person]) for person, site in entries if site == index]
            lists.start(ledger, batch, lists.find_service(ledger, guest.guest_id), admitted)

    atlas.broker.dispatch_request_batch([], append)
    return people, labels
