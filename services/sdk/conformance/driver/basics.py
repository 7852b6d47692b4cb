"""Checks the behaviour of one publisher or consumer that no scenario file describes."""

from .agents import Agent, Consumer, Publisher, until
from .cluster import Cluster
from .events import Event, require


async def run_basics(stream: str, cluster: Cluster, agent: Agent) -> None:
    target = {"endpoints": cluster.endpoints("us"), "stream": stream}
    for actor in (Publisher(agent, **target), Consumer(agent, **target)):
        report = await actor.ended()
        require(report.get("reason") == "STREAM_NOT_FOUND", f"a missing stream gave {report}")

    await cluster.create_stream(stream, 1)
    publisher = Publisher(agent, regions=2, **target)
    await publisher.ready()
    for _ in range(10):
        publisher.send_numbered()
    await publisher.acknowledged()
    mirrored = await cluster.read(stream, region="eu")
    require(len(mirrored) == 10, f"REGIONS(2) acknowledged 10 events, but eu has {len(mirrored)}")

    # No report says when a consumer has subscribed, so publish until it gets an event.
    from_end = Consumer(agent, "end", **target)

    def has_new_event() -> bool:
        publisher.send_numbered()
        return bool(from_end.events)

    await until(has_new_event, lambda: "no new event arrived", [from_end])
    await publisher.acknowledged()
    await from_end.close()
    require(Event.of(from_end.events[0]).number >= 10, f"a consumer from the end got {from_end.events[0]}")

    stored = publisher.sent
    publisher.send(value="", partition=1)
    await publisher.settled()
    outcome = publisher.outcomes[stored]
    require(outcome.get("may_be_stored") is False, f"an event for a missing partition got {outcome}")
    publisher.start_closing()

    whole = Consumer(agent, **target)
    await until(lambda: len(whole.events) >= stored, lambda: "events are missing", [whole])
    await whole.close()
    await cluster.cli("stream", "trim", stream, "--yes", "--before", whole.events[-1]["cursor"])
    behind = Consumer(agent, "cursor", cursor=whole.events[2]["cursor"], **target)
    await until(lambda: behind.gaps, lambda: "the consumer reported no gap for trimmed events", [behind])
    await behind.close()
