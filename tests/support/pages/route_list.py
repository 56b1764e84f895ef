"""List the dashboard's routes, so that a check of every page includes new ones."""

from workers.console.service import ConsoleService
from workers.console.sessions import SessionStore
from workers.console.site.service import DashboardSite
from workers.shared.httpserver.routes import Route


def list_dashboard_routes(console: ConsoleService) -> tuple[Route, ...]:
    return DashboardSite(
        SessionStore(),
        console._settings,
        console._paths,
        console._api.routes,
        console._broker.changes,
        console._load_links,
    ).routes()
