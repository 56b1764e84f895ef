"""The planner tells a site's checks which services the same run removes."""

from types import SimpleNamespace

import pytest

from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.steps import planning
from broker.common.errors import ConflictError


def test_checks_get_the_removed_labels_and_the_names_of_a_source(monkeypatch):
    seen = {}

    def prepare(*_, ending=(), **__):
        seen["ending"] = ending
        raise ConflictError("far enough")

    monkeypatch.setattr(planning.publishing, "prepare", prepare)
    monkeypatch.setattr(
        planning.clashes, "require_names_free", lambda *given: seen.update(names=given[2])
    )
    planner = object.__new__(planning._Planner)
    vars(planner).update(_removed={"prom"}, _exposed=set(), _command="")
    config = SimpleNamespace(source=SimpleNamespace(names=("a.example",)))
    with pytest.raises(ConflictError):
        planner._plan_site(None, SimpleNamespace(label="metrics"), None, config, ServiceChange())
    assert seen == {"ending": {"prom"}, "names": ("a.example",)}
