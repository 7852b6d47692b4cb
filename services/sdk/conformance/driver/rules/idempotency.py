"""Rules for events with idempotency keys."""

from ..events import Json, Position, require
from ..proxy import start_proxy
from .trial import Trial, rule


@rule
async def repeat_from_new_publisher(trial: Trial) -> None:
    """A repeat stores nothing, and is acknowledged with the first position."""
    await trial.create(partitions=3)
    events: list[Json] = [{"key": b"k".hex()}, {"partition": 2}, {}]
    runs = []
    for is_repeat in (False, True):
        publisher = await trial.start_publisher()
        for number, fields in enumerate(events):
            publisher.send(value=str(number).encode().hex(), idempotency_key=f"заказ-{number}", **fields)
        await publisher.acknowledged()
        acks = [publisher.outcomes[number] for number in range(len(events))]
        require(all(ack.get("duplicate", False) == is_repeat for ack in acks), f"wrong `duplicate` in {acks}")
        runs.append([Position.of(ack) for ack in acks])
        await publisher.close()
    stored = sorted(await trial.cluster.read(trial.stream, range(len(events))), key=lambda event: event.number)
    require(runs[0] == runs[1] == [event.position for event in stored], f"acknowledged {runs}, but stored {stored}")
    require(runs[0][1].partition == 2, f"the event for partition 2 is at {runs[0][1]}")


@rule
async def reused_key_fails_alone(trial: Trial) -> None:
    """A key that was used with other content fails only its event."""
    await trial.create()
    publisher = await trial.start_publisher()
    publisher.send_numbered(idempotency_key="reused")
    await publisher.acknowledged()
    for key in ("before", "reused", "after"):
        publisher.send_numbered(idempotency_key=key)
    publisher.send_numbered()
    await trial.expect_refused({2: "INVALID_ARGUMENT"})


@rule
async def keyed_response_lost(trial: Trial) -> None:
    """A call whose response is lost is repeated, and stores nothing twice."""
    await trial.create()
    proxy = await trial.cleanup.enter_async_context(start_proxy(trial.target["endpoints"][0][0]))
    publisher = await trial.start_publisher(endpoints=[[proxy.endpoint]])
    publisher.send_numbered(idempotency_key="connects")
    await publisher.acknowledged()
    proxy.drops_responses = True
    for number in range(5):
        publisher.send_numbered(idempotency_key=str(number))
    await trial.cluster.read(trial.stream, [1])
    proxy.cut_connections()
    proxy.drops_responses = False
    await trial.expect_refused({})
    require(publisher.outcomes[1].get("duplicate"), f"the repeated event is not a duplicate: {publisher.outcomes[1]}")


@rule
async def keyed_and_unkeyed_in_order(trial: Trial) -> None:
    """Events with and without idempotency keys are stored in the order in which they were sent."""
    await trial.create()
    publisher = await trial.start_publisher()
    for number in range(60):
        option: Json = {"idempotency_key": str(number)} if number % 12 in (2, 3, 4, 8) else {}
        publisher.send_numbered(keys=3, **option)
    await trial.expect_refused({})
