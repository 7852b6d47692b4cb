"""The Python client of the Meridian event bus. Start with `Client`, or with `AsyncClient` for asyncio."""

from ._records import partition_for_key
from ._settings import Settings
from .client import AsyncClient, Client
from .consumer import AsyncConsumer, Consumer, ConsumerOptions
from .errors import (
    ClosedError,
    DecodeError,
    GapError,
    MeridianError,
    PartitionsLostError,
    PublishError,
    SettingsError,
    UnreachableError,
)
from .events import Ack, Event, FilterFailure, Gap, Job, Lane
from .group import AsyncGroupConsumer, GroupConsumer, GroupOptions
from .publisher import AsyncPublisher, Delivery, EventOptions, Publisher, PublisherOptions
from .reasons import Reason
from .schemas import Avro, Json, Protobuf, Reference, Schema
from .worker import AsyncQueueWorker, QueueWorker, Reject, Retry, WorkerOptions

__version__ = "0.4.0"
__all__ = [
    "Ack", "AsyncClient", "AsyncConsumer", "AsyncGroupConsumer", "AsyncPublisher", "AsyncQueueWorker", "Avro",
    "Client", "ClosedError", "Consumer", "ConsumerOptions", "DecodeError", "Delivery", "Event", "EventOptions",
    "FilterFailure", "Gap", "GapError", "GroupConsumer", "GroupOptions", "Job", "Json", "Lane", "MeridianError",
    "PartitionsLostError", "Protobuf", "PublishError", "Publisher", "PublisherOptions", "QueueWorker", "Reason",
    "Reference", "Reject", "Retry", "Schema", "Settings", "SettingsError", "UnreachableError", "WorkerOptions",
    "partition_for_key",
]  # fmt: skip
