"""One run of `doctor` has one opinion of a protected site."""

from unittest.mock import Mock

import msgspec
import pytest

from broker.cli.doctor import health, revocation, runner
from broker.cli.doctor.context import DoctorContext
from broker.common.settings.loading import parse_settings
from broker.wire.console_api import CRLProbeReport, CRLProbeResult
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from tests.support.cli.sample_views import status

SITE, OTHER = "app.lan:443", "wiki.lan:443"


@pytest.fixture
def diagnose(paths, monkeypatch):
    """The site passes doctor's own test, while the broker gives each list of problems in turn."""

    def run(*answers):
        views = [status(scope="mesh", problems=problems) for problems in answers]
        node = DoctorContext(Mock(format_command="certmesh {}".format, home=paths.home))
        node.paths = paths
        settings = parse_settings({"check": {"sites": [f"tcp://{SITE}"]}}, "here")
        node._settings_and_load_error = settings, None
        node.get = lambda *_: views.pop(0) if len(views) > 1 else views[0]
        findings = runner.run_checks(node, set(runner.CHECKS) - {revocation.NAME, health.NAME})
        return [(one.name, one.state) for one in findings]

    report = CRLProbeReport(1, sites=(CRLProbeResult(f"tcp://{SITE}", "newest"),))
    helper = Mock(return_value=Mock(output=msgspec.json.encode(report)))
    monkeypatch.setattr(revocation, "run_python_module_in_subprocess", helper)
    return run


@pytest.mark.parametrize("code", [ProblemCode.CHECK_UNVERIFIED, ProblemCode.CHECK_BYPASSED])
def test_doctor_waits_for_the_node_to_test_a_repaired_site(diagnose, code):
    old = (HealthProblem(code, "failed", SITE),)
    assert diagnose(old, old, ()) == [("revocation", "ok"), ("health", "ok")]


def test_lasting_disagreement_is_one_warning_and_hides_no_other_site(diagnose, monkeypatch):
    monkeypatch.setattr(revocation, "RETEST_MS", 0)
    old, other = (HealthProblem(ProblemCode.CHECK_UNVERIFIED, "failed", s) for s in (SITE, OTHER))
    assert diagnose((old,)) == [("revocation", "warn")]
    assert diagnose((old, other)) == [("revocation", "warn"), ("health", "warn")]
