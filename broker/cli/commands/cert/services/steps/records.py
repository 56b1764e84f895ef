"""What a plan says about each service, and what has come of it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.step_context import Advice
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.common.errors import MeshError
from broker.common.proxy.configuration import Configuration


class Action(StrEnum):
    ADD = "add"
    CHANGE = "change"
    REMOVE = "remove"
    NONE = "none"


class State(StrEnum):
    DONE = "done"
    WAITING = "waiting"
    """For an approval. The service keeps what it has, and a later run finishes it."""
    ATTENTION = "attention"
    FAILED = "failed"


class OptionChange(NamedTuple):
    """An option without its dashes, and its two values as text, where "" stands for none."""

    key: str
    before: str
    after: str


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """`error` goes with `WAITING` and `FAILED`."""

    label: str
    state: State
    advice: tuple[Advice, ...] = ()
    error: MeshError | None = None


@dataclass(frozen=True, kw_only=True)
class Step:
    """The plan for one service.

    Attributes:
        exists: The host has something of the service already. An `ADD` may finish a waiting one.
        names: Its names afterward, or none if only its grant will tell them.
        place: The directory of its certificate, if it has one.
        file: Its site or fragment in the proxy.
        gained: The names that it does not have yet.
        lost: The names that it gives up, once the others work.
        options: The options that change. `network` has the values as entered.
        networks_gained: What a site admits in addition, in effect. `any` is everywhere.
        repairs: What a `CHANGE` does if no name or option explains it, as in "rewrites its site".
        is_opening: The site has a list now, and will admit everyone.
        starts_list: The site or guard gets its list, which `allow` fills.
        proxy: The title of its proxy, such as "nginx" or "caddy in web".
        reload: What the step does to that, as in "reload nginx", or "" if it writes nothing there.
        remarks: What the operator should know before agreeing.
        is_edited: Its `file` has been edited by hand, so it stays as it is, whatever was declared.
        configuration: Its proxy's, as the plan has read it.
        start: Returns the task that makes the change. There is none for `Action.NONE`.
    """

    label: str
    kind: Kind
    action: Action
    exists: bool = True
    names: tuple[str, ...] = ()
    urls: tuple[str, ...] = ()
    backend: str = ""
    place: str = ""
    file: str = ""
    gained: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    options: tuple[OptionChange, ...] = ()
    networks_gained: tuple[str, ...] = ()
    networks_lost: tuple[str, ...] = ()
    repairs: tuple[str, ...] = ()
    has_list: bool = False
    is_opening: bool = False
    starts_list: bool = False
    proxy: str = ""
    reload: str = ""
    remarks: tuple[Advice, ...] = ()
    is_edited: bool = False
    configuration: Configuration | None = field(default=None, repr=False, compare=False)
    start: Callable[[], Task[Outcome]] | None = field(default=None, repr=False, compare=False)


class Refusal(NamedTuple):
    """Why these services cannot be as declared, and any `lines` that the user has to add."""

    labels: tuple[str, ...]
    error: MeshError
    lines: str = ""


class Plan(NamedTuple):
    """Only a plan without refusals may be carried out."""

    steps: tuple[Step, ...]
    refusals: tuple[Refusal, ...]
