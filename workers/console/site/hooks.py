"""The hooks page: this host's hooks and their runs."""

import asyncio

from broker.common.errors import MeshError
from broker.common.runtime.paths import Paths
from workers.console.composite_handlers import load_hooks, read_recent_hook_runs
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest

RUNS_SHOWN = 40


def has_hooks(paths: Paths) -> bool:
    """Return whether the page has something to show, which includes settings that do not load."""
    try:
        configured = load_hooks(paths)
    except MeshError:
        return True
    return bool(configured.hooks or configured.idle)


def build_hooks_page_spec(paths: Paths) -> DashboardPageSpec:
    """Return the hooks page for the node at `paths`."""

    async def build_page_context(_request: HTTPRequest, _broker: BrokerRequester) -> Content:
        configured = await asyncio.to_thread(load_hooks, paths)
        runs = (await asyncio.to_thread(read_recent_hook_runs, paths, "", RUNS_SHOWN)).runs
        last = {run.hook: run for run in reversed(runs)}
        return {"hooks": configured.hooks, "idle": configured.idle, "runs": runs, "last": last}

    return DashboardPageSpec(
        path="/hooks",
        title="Hooks",
        template="hooks.html",
        compose=build_page_context,
        scope="admin",
        roster=False,
        feature="hooks",
    )
