"""Propagates W3C trace contexts in event headers. OpenTelemetry is used only if the application has imported it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from opentelemetry.context import Context

    from .events import Headers

MODULE = "opentelemetry.trace"


def inject(headers: Headers) -> Headers:
    """Adds the current span, unless the headers already name one."""
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    carrier: dict[str, str] = {}
    if all(name != "traceparent" for name, _ in headers):
        TraceContextTextMapPropagator().inject(carrier)
    return [*headers, *((name, value.encode()) for name, value in carrier.items())]


def extract(headers: Headers) -> Context:
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator().extract({name: value.decode("latin-1") for name, value in headers if value})


@contextmanager
def attach(headers: Headers) -> Iterator[None]:
    """Makes the publisher's span the parent of new spans."""
    if MODULE not in sys.modules or all(name != "traceparent" for name, _ in headers):
        yield
        return
    from opentelemetry import context

    token = context.attach(extract(headers))
    try:
        yield
    finally:
        context.detach(token)
