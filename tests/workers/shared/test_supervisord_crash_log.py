"""supervisord starts its programs at once, and logs a crash, since it has no standard error."""

from unittest.mock import MagicMock, Mock

import pytest
from supervisor.medusa.asyncore_25 import ExitNow

from workers.shared.supervisord import member_groups


@pytest.mark.parametrize(("error", "is_logged"), [(IndexError, True), (ExitNow, False)])
def test_crash_is_logged_but_shutdown_is_not(monkeypatch, error, is_logged):
    monkeypatch.setattr(member_groups.Supervisor, "runforever", Mock(side_effect=error))
    options = MagicMock()
    with pytest.raises(error):
        member_groups.SelectiveSupervisor((), options).runforever()
    assert (error.__name__ in str(options.logger.critical.call_args)) == is_logged


def test_programs_start_before_the_first_poll(monkeypatch):
    group, supervisor = Mock(), member_groups.SelectiveSupervisor((), MagicMock())
    supervisor.process_groups["broker"] = group
    monkeypatch.setattr(member_groups.Supervisor, "runforever", Mock(side_effect=ExitNow))
    with pytest.raises(ExitNow):
        supervisor.runforever()
    group.transition.assert_called_once()
