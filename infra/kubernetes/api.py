"""A minimal client for the API server. Polling with kubectl would take much of the machine's CPU time."""

import http.client
import json
import os
import select
import ssl
import threading
from functools import cache
from pathlib import Path
from typing import Any

Object = dict[str, Any]

STATE = Path(os.environ["MERIDIAN_KUBERNETES"])
REQUEST_TIMEOUT_SECONDS = 120


class ApiError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status}: {message}")
        self.status = status


UNAVAILABLE = (OSError, http.client.HTTPException)
"""Errors of a request to an API server that is down."""


@cache
def _tls() -> ssl.SSLContext:
    return ssl.create_default_context(cafile=STATE / "ca.crt")


class _Connections(threading.local):
    """One connection for each thread, because most of a request's CPU time would go to its TLS handshake."""

    current: http.client.HTTPSConnection | None = None


_connections = _Connections()


def _send(method: str, path: str, body: Object | None = None) -> bytes:
    connection, _connections.current = _connections.current, None
    # An idle connection is readable only if the server has closed it.
    if not connection or not connection.sock or select.select([connection.sock], [], [], 0)[0]:
        connection = http.client.HTTPSConnection("10.88.0.1", 6443, context=_tls(), timeout=REQUEST_TIMEOUT_SECONDS)
    headers = {
        "Authorization": f"Bearer {(STATE / 'token').read_text().strip()}",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    content = response.read()
    _connections.current = connection
    if response.status >= 300:
        raise ApiError(response.status, content.decode())
    return content


def request(method: str, path: str, body: Object | None = None) -> Object:
    return dict(json.loads(_send(method, path, body)))


def text(path: str) -> str:
    return _send("GET", path).decode(errors="replace")


def find(path: str) -> Object | None:
    try:
        return request("GET", path)
    except ApiError as error:
        if error.status == 404:
            return None
        raise


def delete_if_present(path: str) -> None:
    try:
        request("DELETE", path)
    except ApiError as error:
        if error.status != 404:
            raise


def items(path: str) -> list[Object]:
    return list(request("GET", path)["items"])
