"""mypy checks that an application sees these types. This file is never run."""

from typing import assert_type

from meridian_sdk import Ack, AsyncClient, Client, Event, Protobuf, proto


def blocking(client: Client) -> None:
    assert_type(client.publisher("s").publish("text"), Ack)
    assert_type(next(client.consumer("s")).value, bytes | None)
    assert_type(next(client.group_consumer("s", "g", schema=Protobuf(proto.Lane))).value, proto.Lane | None)
    assert_type(client.call(proto.GetStreamRequest()), proto.GetStreamResponse)
    assert_type(client.get_stream("s"), proto.Stream)
    assert_type(client.ensure_stream("s", timeout=1), proto.Stream)
    assert_type(client.group_consumer("s", "g").poll(1), Event[bytes] | None)
    client.queue_worker("s", "q").run(lambda job: assert_type(job.value, bytes | None))
    client.publisher("s").send(17)  # type: ignore[arg-type]
    client.publisher("s", compression="brotli")  # type: ignore[arg-type]


async def asynchronous(client: AsyncClient) -> None:
    assert_type(await (await client.publisher("s").send(b"")), Ack)
    async for event in client.consumer("s"):
        assert_type(event.value, bytes | None)
