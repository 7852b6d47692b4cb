"""Checks that a client reads compacted and tiered streams. It uses only the commands of release 0.3.0's agents."""

import asyncio
import json
import re
import time

from .agents import Actor, Agent, Consumer, Publisher, until
from .cluster import Cluster, fetch
from .events import Event, require

COMPACTED = ["--cleanup-policy=compact", "--max-compaction-lag=1s", "--delete-retention=1s"]
TIERED = ["--local-retention=1s"]
# Each letter is an event's key, and a capital is its tombstone. Holes precede, split and follow the survivors.
BATCHES = ["aa", "abacc", "dd", "ad", "D"]
SURVIVORS = [3, 6, 9]
# A purge takes several retention checks, which are 10 s apart.
PURGE_TIMEOUT = 180


async def run_history(cluster: Cluster, client: str, agent: Agent) -> None:
    """Needs the cluster to itself, because it reads the nodes' metrics."""
    evicted = await metric(cluster, "tier_evicted_events_total")
    compacted, tiered = f"compacted-{client}", f"tiered-{client}"
    await publish(compacted, COMPACTED, cluster, agent)
    count = await publish(tiered, TIERED, cluster, agent)

    deadline = time.monotonic() + PURGE_TIMEOUT
    while (offsets := await stored_offsets(compacted, cluster)) != SURVIVORS:
        require(time.monotonic() < deadline, f"{compacted} still has the offsets {offsets}")
        await asyncio.sleep(1)
    await check_reads(compacted, SURVIVORS, cluster, agent)

    while await metric(cluster, "tier_evicted_events_total") == evicted:
        require(time.monotonic() < deadline, f"no event of {tiered} was evicted")
        await asyncio.sleep(1)
    read_bytes = await metric(cluster, "tier_read_bytes_total")
    await check_reads(tiered, list(range(count)), cluster, agent)
    require(await metric(cluster, "tier_read_bytes_total") > read_bytes, f"{tiered} was not read from the bucket")


async def publish(stream: str, flags: list[str], cluster: Cluster, agent: Agent) -> int:
    await cluster.cli("stream", "create", stream, "--partitions=1", *flags)
    publisher = Publisher(agent, endpoints=cluster.endpoints("us"), stream=stream)
    await publisher.ready()
    for batch in BATCHES:
        for key in batch:
            value = None if key.isupper() and flags == COMPACTED else str(publisher.sent).encode().hex()
            publisher.send(key=key.lower().encode().hex(), value=value)
        await publisher.acknowledged()
    await publisher.close()
    return publisher.sent


async def stored_offsets(stream: str, cluster: Cluster) -> list[int]:
    output = await cluster.cli("consume", stream, "--until-latest", "--with-metadata")
    return [json.loads(line)["offset"] for line in output.splitlines()]


async def metric(cluster: Cluster, name: str) -> float:
    page = await asyncio.to_thread(fetch, cluster.nodes[cluster.nodes_of("us")[0]]["admin"] + "/metrics")
    return sum(map(float, re.findall(rf"^meridian_{name}(?:\{{.*\}})? (\S+)$", page, re.MULTILINE)))


async def check_reads(stream: str, expected: list[int], cluster: Cluster, agent: Agent) -> None:
    target = {"endpoints": cluster.endpoints("us"), "stream": stream}
    whole = Consumer(agent, until_caught_up=True, **target)
    await check_events(whole, expected)
    # The Rust client of release 0.3.0 gets a gap if it resumes before a purge.
    resumed = Consumer(agent, "cursor", cursor=whole.events[0]["cursor"], until_caught_up=True, **target)
    await check_events(resumed, expected[1:])

    member = Actor(agent, "group", group="readers", **target)
    for index in range(len(expected)):
        await finish_event(member, index)
    member.start_closing()
    await check_events(member, expected)
    require(whole.gaps + member.gaps == 0, f"a read of {stream} from the start reported a gap")


async def finish_event(member: Actor, index: int) -> None:
    await until(lambda: len(member.events) > index, lambda: f"{member.id} has only {index} events", [member])
    member.command("finish", n=member.events[index]["n"], outcome="ok")


async def check_events(reader: Actor, expected: list[int]) -> None:
    report = await reader.ended()
    require(not report.get("message"), f"{reader.id} ended with an error: {report}")
    events = [(int(event["offset"]), Event.of(event).number) for event in reader.events]
    require(events == [(offset, offset) for offset in expected], f"{reader.id} got {events} instead of {expected}")
