"""Works around kafka-python 3.0.13 losing the result of a group join that outlasts a call of `poll`.

See "Client defects" in docs/internals/kafka-clients.md. chaos/released/test.sh also uses this file.
"""

from typing import Any

import kafka.errors


def finish_joins_across_polls(consumer: Any) -> None:  # noqa: ANN401 (it has no types)
    """Runs each join without a timeout on the consumer's I/O thread. `poll` returns no events until the join ends.

    A longer poll timeout is no substitute: a join waits for the other members, which the same thread polls.
    """
    coordinator = consumer._coordinator
    manager = coordinator._manager
    original_poll = coordinator.poll
    pending_join: Any = None

    def ensure_active_group(timeout_ms: float | None = None) -> bool:
        nonlocal pending_join
        join, pending_join = pending_join, None
        if join is None:
            join = manager.call_soon(coordinator.ensure_active_group_async)
        try:
            return bool(manager.run(manager.wait_for, join, timeout_ms))
        except kafka.errors.KafkaTimeoutError:
            pending_join = join
            return False

    def poll(timeout_ms: float | None = None) -> bool:
        return (pending_join is None or ensure_active_group(timeout_ms)) and bool(original_poll(timeout_ms))

    coordinator.ensure_active_group = ensure_active_group
    coordinator.poll = poll
