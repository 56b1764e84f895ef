"""The page that shows who can log in where."""

from broker.common.display import login_text
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.people.login import GetLogin, ListPeople, LoginView, PeopleView
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, StrQueryParameter


async def _compose(request: HTTPRequest, broker: BrokerRequester) -> Content:
    after = request.query.get("after", "")
    blocking = request.query.get("block")
    view = await broker.ask(ListPeople(after), PeopleView)
    commands: tuple[str, ...] = ()
    if view.config is not None:
        pin = (await broker.ask(GetLogin(), LoginView)).pin
        endpoints = await broker.ask(GetACMEEndpoints(), ACMEEndpointsView)
        commands = login_text.list_laptop_commands(endpoints, pin)
    return {
        "view": view,
        "after": after,
        "blocking": next((one.label for one in view.people if one.label == blocking), ""),
        "laptop_commands": "\n".join(commands),
        "other_names": login_text.describe_other_names,
        "where": lambda roles: login_text.describe_access(roles, view.access),
    }


SIGN_IN = DashboardPageSpec(
    path="/sign-in",
    title="Sign-in",
    template="sign_in.html",
    compose=_compose,
    feature="sign-in",
    query=(
        StrQueryParameter(name="after", summary="Cursor from the previous page."),
        StrQueryParameter(name="block", summary="Show the form that blocks this person."),
    ),
)
