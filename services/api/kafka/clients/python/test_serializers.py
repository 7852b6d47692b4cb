"""Tests Confluent's Avro, Protobuf and JSON Schema serializers with the schema registry and stream contracts."""

from __future__ import annotations

import json
import os
import subprocess
import time
from dataclasses import dataclass
from typing import Any

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.error import SchemaRegistryError
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2

from libraries import Event, Librdkafka

AVRO_SCHEMA = {"type": "record", "name": "Order", "fields": [{"name": "item", "type": "string"}]}
JSON_SCHEMA = {"title": "Order", "type": "object", "properties": {"item": {"type": "string"}}, "required": ["item"]}
# The serializer registers the first file as a reference of the second. Order is not the file's first message.
PROTO_FILES = [
    """name: "shop/money.proto" package: "shop" syntax: "proto3"
    message_type { name: "Money" field { name: "cents" number: 1 type: TYPE_INT64 } }""",
    """name: "shop/order.proto" package: "shop" syntax: "proto3"
    dependency: ["shop/money.proto", "google/protobuf/timestamp.proto"]
    message_type { name: "Unused" }
    message_type {
        name: "Order"
        field { name: "price" number: 1 type: TYPE_MESSAGE type_name: ".shop.Money" }
        field { name: "time" number: 2 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
        field { name: "item" number: 3 type: TYPE_STRING }
    }""",
]


@dataclass
class Format:
    order: Any
    serializer: Any
    deserializer: Any


def order_class() -> Any:  # noqa: ANN401
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    for text in PROTO_FILES:
        pool.AddSerializedFile(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()).SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Order"))


def make_format(name: str, writer: SchemaRegistryClient, reader: SchemaRegistryClient, conf: dict[str, Any]) -> Format:
    if name == "avro":
        serializer = AvroSerializer(writer, json.dumps(AVRO_SCHEMA), conf=conf)
        return Format({"item": "tea"}, serializer, AvroDeserializer(reader))
    if name == "json":
        deserializer = JSONDeserializer(None, schema_registry_client=reader)
        return Format({"item": "tea"}, JSONSerializer(json.dumps(JSON_SCHEMA), writer, conf=conf), deserializer)
    message = order_class()
    order = message(item="tea", price={"cents": 250}, time={"seconds": 1})
    return Format(order, ProtobufSerializer(message, writer, conf), ProtobufDeserializer(message, None, reader))


def registry(region: str, settings: dict[str, str] | None = None) -> SchemaRegistryClient:
    return SchemaRegistryClient({"url": os.environ[f"REGISTRY_{region.upper()}"], **(settings or {})})


def create_enforced_topic(library: Librdkafka, topic: str) -> None:
    library.create(topic, 1)
    command = [os.environ["MERIDIAN_BIN"], "schema", "contract", topic, "--value-enforcement", "payload"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def serialize(topic: str, codec: Format) -> Event:
    headers: list[tuple[str, str | bytes | None]] = []
    value = codec.serializer(codec.order, SerializationContext(topic, MessageField.VALUE, headers))
    return Event(value, headers=tuple(headers))


def read_first(library: Librdkafka, region: str, topic: str, codec: Format) -> object:
    deadline = time.monotonic() + 60
    while topic not in library.topics(region):
        assert time.monotonic() < deadline, f"{region} does not list {topic}"
    member = library.member(region, topic, [topic])
    try:
        while not (events := member.poll()):
            assert time.monotonic() < deadline, "no event arrived"
    finally:
        member.close()
    return codec.deserializer(events[0].value, SerializationContext(topic, MessageField.VALUE, list(events[0].headers)))


@pytest.mark.parametrize(
    ("name", "id_location"), [("avro", "prefix"), ("protobuf", "prefix"), ("json", "prefix"), ("protobuf", "header")]
)
def test_valid_event_is_read_in_another_region_and_invalid_event_is_rejected(name: str, id_location: str) -> None:
    topic, library = f"python-{name}-{id_location}", Librdkafka()
    create_enforced_topic(library, topic)
    conf = {"schema.id.serializer": header_schema_id_serializer} if id_location == "header" else {}
    codec = make_format(name, registry("us"), registry("eu"), conf)
    event = serialize(topic, codec)
    assert event.value

    with pytest.raises(AssertionError, match="INVALID_RECORD"):
        library.publish("us", topic, [Event(event.value[:-1], headers=event.headers)])
    library.publish("us", topic, [event])
    assert read_first(library, "eu", f"us.{topic}", codec) == codec.order

    # A serializer that may not register schemas finds the same id, by a lookup or as the latest version.
    for use_latest in [False, True]:
        read_only = {**conf, "auto.register.schemas": False, "use.latest.version": use_latest}
        assert serialize(topic, make_format(name, registry("eu"), registry("eu"), read_only)) == event


def test_secure_registry() -> None:
    """An API key is accepted as the password of Basic authentication or as a bearer token."""
    key, tls = os.environ["MERIDIAN_API_KEY"], {"ssl.ca.location": os.environ["MERIDIAN_TLS_CA"]}
    bearer = {
        "bearer.auth.credentials.source": "STATIC_TOKEN",
        "bearer.auth.token": key,
        "bearer.auth.logical.cluster": "unused",
        "bearer.auth.identity.pool.id": "unused",
    }
    writer = registry("us", {**tls, "basic.auth.user.info": f"whoever:{key}"})
    topic, library = "python-secure-registry", Librdkafka(key)
    create_enforced_topic(library, topic)
    codec = make_format("avro", writer, registry("us", {**tls, **bearer}), {})
    library.publish("us", topic, [serialize(topic, codec)])
    assert read_first(library, "us", topic, codec) == codec.order
    with pytest.raises(SchemaRegistryError, match="authentication is required"):
        registry("us", tls).get_subjects()
