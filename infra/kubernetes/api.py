"""A minimal client for the API server. Polling with kubectl would take much of the machine's CPU time."""

import http.client
import json
import os
import ssl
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


def _send(method: str, path: str, body: Object | None = None) -> http.client.HTTPResponse:
    connection = http.client.HTTPSConnection("10.88.0.1", 6443, context=_tls(), timeout=REQUEST_TIMEOUT_SECONDS)
    headers = {
        "Authorization": f"Bearer {(STATE / 'token').read_text().strip()}",
        "Connection": "close",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise ApiError(response.status, response.read().decode())
    return response


def request(method: str, path: str, body: Object | None = None) -> Object:
    with _send(method, path, body) as response:
        result: Object = json.load(response)
    return result


def text(path: str) -> str:
    with _send("GET", path) as response:
        return response.read().decode(errors="replace")


def find(path: str) -> Object | None:
    try:
        return request("GET", path)
    except ApiError as error:
        if error.status == 404:
            return None
        raise


def items(path: str) -> list[Object]:
    return list(request("GET", path)["items"])
