"""gRPC calls: message framing, statuses and the metadata of a request."""

import base64
import os
import sys
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Protocol
from urllib.parse import quote, unquote

from google.protobuf.message import DecodeError, Message

from . import proto
from ._credentials import Authenticator
from ._records import unsigned_varint
from ._threads import Wakeup
from ._tokens import retryable_rejection
from .errors import DEADLINE_EXCEEDED, UNKNOWN, MeridianError, UnreachableError, protocol_error
from .reasons import Reason

PUBLISH_BATCHES = "/meridian.v1.EventService/PublishBatches"
SUBSCRIBE = "/meridian.v1.EventService/Subscribe"
# The largest batch plus its envelope.
MAX_MESSAGE_BYTES = 9 << 20
_PREFIX_BYTES = 5
# Protobuf's wire type for bytes.
_LENGTH_DELIMITED = 2
_BOOTSTRAP_HEADER = "meridian-founding"
# The codes with which a proxy reports a broken connection.
_PROXY_CODES = (1, 2, 8, 13, 14)


class InterruptionError(UnreachableError):
    """The peer accepted the connection, and then closed it or failed the call, as a proxy does when it reloads."""


class Call[M: Message]:
    """One call, unary or streaming. A connection supplies `write` and `reset`, and feeds the responses."""

    def __init__(self, response_type: type[M], write: Callable[[bytes, bool], None], reset: Callable[[], None]) -> None:
        self._response_type, self._write, self._reset = response_type, write, reset
        # The received parts of a message or of its prefix, and the number of bytes that it still lacks.
        self._parts: list[bytes] = []
        self._missing, self._is_prefix = _PREFIX_BYTES, True
        self._responses: deque[M] = deque()
        self.error: MeridianError | None = None
        # True if the call has ended with the status OK.
        self.is_ok = False
        # True while sent data waits for flow control.
        self.is_congested = False
        # Set when a response or an error arrives, or congestion ends.
        self.wakeup = Wakeup()

    def send(self, request: Message, is_last: bool = False) -> None:
        if not self.error:
            data = request.SerializeToString()
            self._write(len(data).to_bytes(_PREFIX_BYTES, "big") + data, is_last)

    def send_with_bytes(self, request: Message, field: str, content: bytes) -> None:
        """Sends a request with a large field of type bytes, which protobuf would copy three times."""
        if not self.error:
            tag = request.DESCRIPTOR.fields_by_name[field].number << 3 | _LENGTH_DELIMITED
            head = request.SerializeToString() + unsigned_varint(tag) + unsigned_varint(len(content))
            self._write(b"".join(((len(head) + len(content)).to_bytes(_PREFIX_BYTES, "big"), head, content)), False)

    def poll(self) -> M | None:
        """Returns a response that has arrived. Raises an error once the call has ended, even successfully."""
        if self._responses:
            return self._responses.popleft()
        if self.error:
            raise self.error
        return None

    async def receive(self) -> M:
        while (response := self.poll()) is None:
            await self.wakeup.wait()
        return response

    def end(self, error: MeridianError | None = None) -> None:
        """Ends the call with an error, or else with the status OK."""
        if not self.error:
            self.is_ok, self.error = not error, error or UnreachableError("the node ended the call")
            self._reset()
            self.wakeup.set()

    def feed(self, data: bytes | memoryview) -> None:
        while (data or not self._missing) and not self.error:
            part, data = data[: self._missing], data[self._missing :]
            self._parts.append(bytes(part))
            self._missing -= len(part)
            if self._missing:
                return
            encoded, self._parts = b"".join(self._parts), []
            if self._is_prefix:
                # The first byte is the compression flag, which the client never allows.
                self._missing, self._is_prefix = int.from_bytes(encoded, "big"), False
                if self._missing > MAX_MESSAGE_BYTES:
                    self.end(protocol_error("a response is compressed or too large"))
            else:
                self._missing, self._is_prefix = _PREFIX_BYTES, True
                try:
                    self._responses.append(self._response_type.FromString(encoded))
                except DecodeError as error:
                    self.end(protocol_error(str(error)))
                self.wakeup.set()


class Connection(Protocol):
    """A connection to a node, or to the in-memory cluster."""

    @property
    def is_closed(self) -> bool: ...
    @property
    def is_usable(self) -> bool:
        """Whether the peer accepts another call now."""

    async def open[M: Message](
        self, path: str, response_type: type[M], fallback_from: str = "", timeout: float | None = None
    ) -> Call[M]: ...
    def close(self) -> None: ...


class Metadata:
    """Creates the headers of a client's requests, and interprets those of the responses."""

    def __init__(self, authenticator: Authenticator) -> None:
        self.authenticator = authenticator
        # A stream's list of clients shows this name.
        self._user_agent = quote(os.path.basename(sys.argv[0] if sys.argv else ""), errors="replace") or "python"
        # UUID/MILLISECONDS of the cluster that responded first. Nodes of another bootstrap reject it.
        self._bootstrap_id = ""

    def request_headers(self) -> dict[str, str]:
        """Raises a retryable error while the token source has no token."""
        headers = {"content-type": "application/grpc", "te": "trailers", "user-agent": self._user_agent}
        if key := self.authenticator.api_key():
            headers["authorization"] = f"Bearer {key}"
        if self._bootstrap_id:
            headers[_BOOTSTRAP_HEADER] = self._bootstrap_id
        return headers

    def error_of(self, request: Mapping[str, str], response: Mapping[str, str]) -> MeridianError | None:
        """Returns the error in a response's headers or trailers."""
        if (bootstrap_id := response.get(_BOOTSTRAP_HEADER, self._bootstrap_id)) != self._bootstrap_id:
            if self._bootstrap_id.startswith(bootstrap_id.split("/")[0] + "/"):
                return UnreachableError("split brain: two nodes belong to separately bootstrapped clusters")
            self._bootstrap_id = bootstrap_id
        if (code := response.get("grpc-status", "0")) == "0":
            status = response.get(":status", "200")
            if status in ("429", "502", "503", "504"):
                return InterruptionError(f"a proxy returned HTTP status {status}")
            return None if status == "200" else protocol_error(f"unexpected HTTP status {status}")
        error = _status_error(int(code) if code.isdecimal() else UNKNOWN, response)
        sent = request.get("authorization", "").removeprefix("Bearer ")
        if error.reason == Reason.UNAUTHENTICATED and self.authenticator.on_rejected(sent, error):
            return retryable_rejection(error.message)
        return error


def _status_error(code: int, trailers: Mapping[str, str]) -> MeridianError:
    message, info, delay = unquote(trailers.get("grpc-message", "")), proto.RpcErrorInfo(), proto.RpcDuration()
    with suppress(ValueError, DecodeError):
        status = proto.RpcStatus.FromString(base64.b64decode(trailers.get("grpc-status-details-bin", "") + "=="))
        for detail in status.details:
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                info = proto.RpcErrorInfo.FromString(detail.value)
            elif detail.type_url.endswith("/google.rpc.RetryInfo"):
                delay = proto.RpcRetryInfo.FromString(detail.value).retry_delay
    if info.domain != "meridian":
        message = f"gRPC status {code}: {message}"
        if code == DEADLINE_EXCEEDED:
            return UnreachableError(message)
        return InterruptionError(message) if code in _PROXY_CODES else MeridianError(Reason.FOREIGN, message, code=code)
    if request_id := trailers.get("x-request-id"):
        info.metadata["request_id"] = request_id
    retry_after = delay.seconds + delay.nanos / 1e9
    return MeridianError(info.reason, message, code=code, details=info.metadata, retry_after=retry_after)
