"""Rules for the filters of consumers, groups and queues."""

import asyncio
import json
import time

from ..agents import STEP_TIMEOUT
from ..events import Event, require
from .trial import Trial, rule

LARGE = "int(headers.amount) > 100"


async def publish_amounts(trial: Trial, *amounts: object) -> None:
    """Publishes numbered events with the header `amount`. None omits the header."""
    publisher = trial.publisher or await trial.start_publisher()
    for amount in amounts:
        publisher.send_numbered(headers=[] if amount is None else [["amount", str(amount).encode().hex()]])
    await publisher.acknowledged()


async def until_no_lag(trial: Trial) -> None:
    """Waits until the group exists and has no lag."""
    deadline = time.monotonic() + STEP_TIMEOUT
    while True:
        call = trial.start_call("group_lag")
        await call.ended()
        if [result["lag"] for result in call.reports["result"]] == [0]:
            return
        require(time.monotonic() < deadline, f"the group still has lag: {call.reports}, {call.closed}")
        await asyncio.sleep(0.5)


@rule
async def filtered_consumer(trial: Trial) -> None:
    """A consumer gets only the matching events, catches up past the others, and resumes from its cursor."""
    await trial.create()
    await publish_amounts(trial, 1, 200, None, 300, 400, 2)
    consumer = trial.reader("consumer", filter=LARGE, until_caught_up=True)
    closed = await consumer.ended()
    numbers = [Event.of(report).number for report in consumer.events]
    require(numbers == [1, 3, 4] and not closed.get("message"), f"the consumer got {numbers}, and then {closed}")
    require(not consumer.gaps and not consumer.reports["filter_failure"], "an omitted event was reported")
    resumed = trial.reader("consumer", filter=LARGE, cursor=consumer.events[1]["cursor"], **{"from": "cursor"})
    await resumed.expect(4)
    await publish_amounts(trial, 3, 500)
    await resumed.expect(7)

    values = [json.dumps({"amount": amount}).encode().hex() for amount in (1, 200)]
    publisher = await trial.start_publisher()
    await resumed.close()
    for value in values:
        publisher.send(value=value, key=b"json".hex())
    report = await trial.reader("consumer", filter='key == "json" && value.amount > 100').next()
    require(report["value"] == values[1], f"a filter on a decoded field delivered {report}")

    closed = await trial.reader("consumer", filter="headers.amount >").ended()
    require(closed.get("reason") == "INVALID_ARGUMENT", f"an invalid filter gave {closed}")


@rule
async def filtered_group(trial: Trial) -> None:
    """A group commits past other events, even if none matches and commits are manual. All members use its filter."""
    await trial.create()
    await publish_amounts(trial, 1, 2)
    member = trial.reader("group", filter=LARGE, manual_commit=True)
    await until_no_lag(trial)
    require(not member.events, f"the member got {member.events}")
    closed = await trial.reader("group", filter="int(headers.amount) > 1").ended()
    require(closed.get("reason") == "INVALID_ARGUMENT", f"a member with another filter ended with {closed}")
    await member.close()

    await publish_amounts(trial, 3, 200, 4)
    await trial.reader("group").expect(3, may_be_repeated=False)
    await until_no_lag(trial)


@rule
async def filter_failure_reported(trial: Trial) -> None:
    """Consumers and members report an event on which the filter fails, and continue after it."""
    await trial.create()
    await publish_amounts(trial, 1, "much", 200)
    for op in ("consumer", "group"):
        reader = trial.reader(op, filter=LARGE)
        await reader.expect(2)
        failures = reader.reports["filter_failure"]
        require([each["offsets"] for each in failures] == [["1"]], f"{reader.id} reported {failures}")
        require(failures[0]["message"], f"the failure has no reason: {failures[0]}")


@rule
async def filtered_queue(trial: Trial) -> None:
    """A queue delivers only the matching events, and dead-letters those on which its filter fails."""
    await trial.create()
    await trial.call("put_queue", filter=LARGE)
    await publish_amounts(trial, 1, 200, "much", None, 300, 2)
    worker = trial.reader("worker")
    await worker.expect(1)
    await worker.expect(4)
    await trial.expect_dead_letters([2])
    await until_no_lag(trial)
    require(len(worker.events) == 2, f"the worker also got {worker.events[2:]}")
