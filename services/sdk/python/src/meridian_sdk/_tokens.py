"""Checks API keys and access tokens, and renews the tokens of an application's token source in the background."""

import asyncio
import base64
import inspect
import json
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial

from ._clock import Deadline
from ._runtime import log
from ._threads import Future, native_lock, run_in_native_thread, thread_starter
from .errors import UNAVAILABLE, MeridianError, SettingsError
from .reasons import Reason

TokenSource = Callable[[], str | Awaitable[str]]

API_KEY = re.compile(r"mk_([0-9a-f]{16})_[0-9a-f]{64}")
JWT = re.compile(r"eyJ[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)
MAX_TOKEN_BYTES = 48 << 10
_FETCH_TIMEOUT = 30.0
# Seconds for which a new connection waits for the first token. Calls then fail with a retryable error.
_FIRST_TOKEN_TIMEOUT = 2.0
_MIN_BACKOFF, _MAX_BACKOFF = 0.25, 5.0
_MIN_RENEWAL_DELAY, _MAX_RENEWAL_DELAY = 1.0, 86400.0
# A rejection is final if the token replaced a rejected one within this many seconds, and no call has succeeded since.
_REPLACEMENT_WINDOW = 10.0


def parse_credential(text: object, location: str = "") -> str:
    """Trims and checks an API key or access token. Errors never contain the text."""
    value = text.strip() if isinstance(text, str) else ""
    if not API_KEY.fullmatch(value) and not JWT.fullmatch(value):
        expected = "mk_<16 hex digits>_<64 hex digits>, as printed by `meridian api-key create`, or a JWT"
        raise SettingsError(f"invalid API key or access token{location}: expected {expected}")
    if len(value) > MAX_TOKEN_BYTES:
        remedy = "configure the identity provider to include fewer groups"
        raise SettingsError(f"the access token{location} exceeds {MAX_TOKEN_BYTES >> 10} KiB; {remedy}")
    return value


def remaining_lifetime(token: str) -> float:
    """Returns the seconds until a JWT's `exp` claim, up to a day. It does not verify the token."""
    try:
        expires_at = float(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"])
    except ValueError, LookupError, TypeError, OverflowError:
        return _MAX_RENEWAL_DELAY
    return min(_MAX_RENEWAL_DELAY, expires_at - time.time())


def retryable_rejection(message: str) -> MeridianError:
    """The call can be retried with another API key or token. The node is not at fault."""
    return MeridianError(Reason.UNAUTHENTICATED, message, code=UNAVAILABLE)


class TokenCache:
    """The current token of a source. The source runs in its own thread, so it cannot delay heartbeats."""

    def __init__(self, source: TokenSource) -> None:
        if not callable(source):
            raise SettingsError("invalid token_source: expected a function; pass a fixed token as api_key instead")
        self._source = source
        # The application's event loop, on which an async source runs.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._start_thread, self._is_started = thread_starter("meridian-tokens"), False
        self._has_result: Future[None] = Future()
        # Completed after a rejection, and on closing.
        self._changed: Future[None] = Future()
        # Guards the fields below.
        self._lock = native_lock()
        # Empty before the first token, and after a rejection.
        self._token = ""
        self._rejection: MeridianError | None = None
        self._replaced_at = float("-inf")
        self._failure = ""
        self._is_closed = False

    async def start(self) -> None:
        """Starts the renewals, and waits briefly for the first token. Only the I/O thread may call this."""
        if not self._is_started:
            self._start_thread(self._run)
            self._is_started = True
        await self._has_result.wait(_FIRST_TOKEN_TIMEOUT)

    def close(self) -> None:
        self._is_closed = True
        self._changed.set_result(None)

    def get(self) -> str:
        """Returns the token, or raises a retryable error if there is none."""
        with self._lock:
            if self._token:
                return self._token
            if self._failure:
                raise retryable_rejection(f"the token source failed: {self._failure}")
            if self._rejection:
                raise retryable_rejection(
                    f"the token source has not replaced a rejected token: {self._rejection.message}"
                )
            raise retryable_rejection("the token source has not returned a token yet")

    def on_rejected(self, token: str, rejection: MeridianError) -> bool:
        """Requests a replacement for a token that a node rejected. Returns whether to retry the call."""
        with self._lock:
            if token == self._token:
                if time.monotonic() - self._replaced_at < _REPLACEMENT_WINDOW and remaining_lifetime(token) > 0:
                    return False
                self._token, self._rejection = "", rejection
                self._changed.set_result(None)
            return True

    def on_success(self) -> None:
        self._replaced_at = float("-inf")

    def _run(self) -> None:
        failures = 0
        while not self._is_closed:
            token, failure = self._fetch()
            with self._lock:
                # After a failure, the previous token stays in use.
                self._failure = failure
                if token:
                    if self._rejection:
                        self._replaced_at = time.monotonic()
                    self._token, self._rejection = token, None
            self._has_result.set_result(None)
            if (remaining := remaining_lifetime(token)) <= 0:
                # The token is sent anyway, because this machine's clock may be wrong.
                failure = f"the token expired {-remaining:.0f} s ago"
            if failure and not failures and not self._is_closed:
                log.warning("the token source failed; retrying: %s", failure)
            if failure:
                self._sleep(min(_MIN_BACKOFF * 2 ** min(failures, 8), _MAX_BACKOFF), lambda: False)
            else:
                self._sleep(max(remaining * 2 / 3, _MIN_RENEWAL_DELAY), lambda: not self._token)
            failures = failures + 1 if failure else 0

    def _sleep(self, seconds: float, is_due: Callable[[], bool]) -> None:
        deadline = Deadline(seconds)
        while deadline.left:
            self._changed = Future()
            if self._is_closed or is_due():
                return
            self._changed.block(deadline.left)

    def _fetch(self) -> tuple[str, str]:
        """Returns either a token or a description of the failure."""
        try:
            result = self._source()
            if inspect.isawaitable(result):
                work = asyncio.wait_for(result, _FETCH_TIMEOUT)
                if self.loop and not self.loop.is_closed():
                    result = asyncio.run_coroutine_threadsafe(work, self.loop).result(2 * _FETCH_TIMEOUT)
                else:
                    # In a greenlet, other greenlets would see the running loop.
                    (running := run_in_native_thread("meridian-token-loop", partial(asyncio.run, work))).block()
                    result = running.result()
            return parse_credential(result), ""
        except MeridianError as error:
            return "", error.message
        except BaseException as error:
            return "", f"{type(error).__name__}: {error}".removesuffix(": ")
