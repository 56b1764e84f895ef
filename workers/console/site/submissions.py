"""Make a form safe to submit twice.

Every rendered form has a token. The same login, token, URL and body are one submission, which runs
once. A changed body is a new one. Results can contain secrets, so they stay in memory, and briefly.
"""

import asyncio
import hashlib
import secrets
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

import msgspec

from broker.common.errors import BusyError, ConflictError
from broker.wire.base import Body, RedactedRepr
from workers.console.dashboard_auth import SessionCaller, identify_login
from workers.console.site.page_spec import Content
from workers.console.site.render import SEE_OTHER
from workers.shared.httpserver.routes import HTTPRequest, HTTPResponse

TOKEN_FIELD = "form_token"
PAGE_FIELD = "form_page"
PAGE_KEPT_S = 600.0
REDIRECT_KEPT_S = 30.0
"""A reload does not repeat a form that redirected, so this only has to outlast a double click."""
RESULTS_MAX = 128
FORGOTTEN_MAX = 4096

type Result = Content | HTTPResponse


class Submission(RedactedRepr, Body, frozen=True):
    """A form as it was posted, so that it can be shown again even if it does not decode."""

    raw: bytes
    fields: dict[str, list[str]]

    @property
    def token(self) -> str:
        return self.fields.get(TOKEN_FIELD, [""])[-1]

    @property
    def page(self) -> str:
        """The URL of the page that had the form. The client chooses it."""
        return self.fields.get(PAGE_FIELD, [""])[-1]


class _Key(NamedTuple):
    login: tuple[str, str]
    digest: bytes


class SubmissionMemory:
    """The submissions that are running or have succeeded. One that failed may be tried again."""

    def __init__(self) -> None:
        self._prefix = secrets.token_hex(4)
        self._results: dict[_Key, asyncio.Task[Result]] = {}
        self._timers: dict[_Key, asyncio.TimerHandle] = {}
        self._forgotten: OrderedDict[_Key, None] = OrderedDict()

    def create_token(self) -> str:
        return self._prefix + secrets.token_hex(16)

    async def run_once(
        self,
        request: HTTPRequest,
        submission: Submission,
        act: Callable[[], Coroutine[Any, Any, Result]],
    ) -> Result:
        """Return the result of `act`, or that of the same submission if it came before.

        Raises:
            ConflictError: It may have come before, but its result is gone.
        """
        if not submission.token or not isinstance(request.caller, SessionCaller):
            return await act()
        content = msgspec.msgpack.encode((request.head.target, request.query, submission.raw))
        key = _Key(identify_login(request.caller), hashlib.sha256(content).digest())
        if key not in self._results:
            self._require_first(key, submission.token)
            self._make_room(key.login)
            self._results[key] = asyncio.create_task(act())
            self._results[key].add_done_callback(partial(self._schedule_forgetting, key))
        # A double click closes the first connection, and the second waits for the same result.
        return await asyncio.shield(self._results[key])

    def forget_login(self, caller: SessionCaller) -> None:
        login = identify_login(caller)
        for key in [key for key in self._timers if key.login == login]:
            self._forget(key)

    def _require_first(self, key: _Key, token: str) -> None:
        if key in self._forgotten:
            raise ConflictError(
                "this form was already submitted, and its result is no longer kept",
                hint="nothing was done this time; to do it again, submit the form once more",
            )
        if not token.startswith(self._prefix):
            raise ConflictError(
                "the dashboard has restarted since this form was opened",
                hint="nothing was done this time; if it is still needed, submit the form once more",
            )

    def _make_room(self, login: tuple[str, str]) -> None:
        """Also forget the login's redirects: this submission may undo what those did."""
        for key in [key for key in self._timers if key.login == login]:
            if _is_redirect(self._results[key].result()):
                self._forget(key)
        if len(self._results) < RESULTS_MAX:
            return
        if not self._timers:
            raise BusyError("too many forms are being processed", hint="try again in a moment")
        self._forget(next(iter(self._timers)))

    def _schedule_forgetting(self, key: _Key, task: asyncio.Task[Result]) -> None:
        if task.cancelled() or task.exception():
            del self._results[key]
            return
        kept_s = REDIRECT_KEPT_S if _is_redirect(task.result()) else PAGE_KEPT_S
        self._timers[key] = task.get_loop().call_later(kept_s, self._forget, key)

    def _forget(self, key: _Key) -> None:
        self._timers.pop(key).cancel()
        if not _is_redirect(self._results.pop(key).result()):
            self._forgotten[key] = None
        if len(self._forgotten) > FORGOTTEN_MAX:
            self._forgotten.popitem(last=False)


def _is_redirect(result: Result) -> bool:
    return isinstance(result, HTTPResponse) and result.status == SEE_OTHER
