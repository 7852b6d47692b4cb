"""Publishes three events, and reads the stream, using only grpcio.

Usage: orders.py HOST:PORT [CURSOR]. HOST:PORT is a node's client listener; CURSOR resumes an earlier run.
For a cluster with TLS, set MERIDIAN_TLS_CA to the CA file and MERIDIAN_API_KEY to an API key.
"""

import os
import sys
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from queue import SimpleQueue

import grpc

from meridian.v1.common_pb2 import StreamRef
from meridian.v1.events_pb2 import (
    Credit,
    Event,
    Header,
    PublishRequest,
    StoredEvent,
    SubscribeRequest,
    SubscribeStart,
)
from meridian.v1.events_pb2_grpc import EventServiceStub
from meridian.v1.streams_pb2 import CreateStreamRequest, StreamSettings
from meridian.v1.streams_pb2_grpc import StreamServiceStub

STREAM = StreamRef(tenant="default", stream="orders-python")
# Flow control: the maximum number of event bytes in flight to this client.
CREDIT = 1 << 20


def connect(address: str) -> grpc.Channel:
    """Uses TLS if a CA is set, and then sends the API key with every call."""
    ca, key = os.environ.get("MERIDIAN_TLS_CA"), os.environ.get("MERIDIAN_API_KEY")
    if not ca:
        return grpc.insecure_channel(address)
    with open(ca, "rb") as file:
        credentials = grpc.ssl_channel_credentials(file.read())
    if key:
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(key))
    return grpc.secure_channel(address, credentials)


def publish(events: EventServiceStub) -> None:
    """Publishes three events. Events with the same key keep their order."""
    now = time.time_ns() // 1_000_000
    customers = ["ada", "bob", "ada"]
    request = PublishRequest(
        stream=STREAM,
        events=[
            Event(
                key=customer.encode(),
                value=f'{{"order":{number}}}'.encode(),
                headers=[Header(key="source", value=b"example")],
                timestamp_ms=now,
            )
            for number, customer in enumerate(customers, 1)
        ],
    )
    # An acknowledged event is on stable storage. Each event has its own result.
    for result in events.Publish(request, timeout=30).results:
        if result.HasField("error"):
            raise RuntimeError(f"{result.error.reason}: {result.error.message}")
        print(f"published: partition {result.position.lane.partition}, offset {result.position.offset}")


def read(events: EventServiceStub, cursor: bytes) -> bytes:
    """Prints the events after the cursor (all events if it is empty) and returns the new cursor."""
    start = SubscribeStart(stream=STREAM, format=SubscribeStart.FORMAT_EVENTS, credit_bytes=CREDIT)
    if cursor:
        start.cursor = cursor
    else:
        start.earliest.SetInParent()
    requests: SimpleQueue[SubscribeRequest | None] = SimpleQueue()
    requests.put(SubscribeRequest(start=start))
    try:
        for response in events.Subscribe(iter(requests.get, None)):
            for event in response.events.events:
                show(event)
            if response.HasField("events"):
                # Return the credit that these events used.
                requests.put(SubscribeRequest(credit=Credit(bytes=response.events.credit_bytes)))
            # Remove this check to keep following new events.
            if response.mark.caught_up:
                return response.mark.cursor
        raise RuntimeError("the node closed the subscription")
    finally:
        requests.put(None)


def show(event: StoredEvent) -> None:
    headers = {header.key: header.value.decode() for header in event.headers}
    print(f"read: {event.key.decode()} {event.value.decode()} {headers}, offset {event.offset}")


def to_text(cursor: bytes) -> str:
    """Encodes a cursor in the format that `meridian consume --from` accepts."""
    return urlsafe_b64encode(cursor).decode().rstrip("=")


def from_text(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))


def main() -> None:
    address, cursor = sys.argv[1], from_text(sys.argv[2]) if len(sys.argv) > 2 else b""
    with connect(address) as channel:
        # CreateStream is idempotent.
        create = CreateStreamRequest(stream=STREAM, settings=StreamSettings(partitions=4))
        StreamServiceStub(channel).CreateStream(create, timeout=30)
        events = EventServiceStub(channel)
        publish(events)
        # Store the cursor to resume later, in any region.
        print(f"cursor: {to_text(read(events, cursor))}")


if __name__ == "__main__":
    main()
