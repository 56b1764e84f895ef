"""Report a host's tests and inspection of its sites, as its renewal worker does."""

from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.revocation.checks import ReportInspection, ReportSites
from broker.wire.revocation.site_reports import InspectionReport, fit_inspection
from workers.renewal.services.site_inspector import summarize


def report_tests(node, **results):
    """Report a test that began just now."""
    view = node.ask(Service.RENEWAL, GetNode(), NodeView)
    request = ReportSites(**results, term=view.bundle_term, bundle_sequence=view.bundle_sequence)
    node.ask(Service.RENEWAL, request, Ack)


def report_inspection(node, *findings, inspected=(), exposed=()):
    report = fit_inspection(InspectionReport(inspected, exposed, summarize(findings)))
    node.ask(Service.RENEWAL, ReportInspection(report), Ack)
