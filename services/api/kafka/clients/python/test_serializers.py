"""Tests Confluent's Avro, Protobuf and JSON Schema serializers with the schema registry and stream contracts."""

import json
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.schema_registry import (
    Metadata,
    MetadataTags,
    Schema,
    SchemaRegistryClient,
    header_schema_id_serializer,
)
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


def meridian(*arguments: str) -> None:
    subprocess.run([os.environ["MERIDIAN_BIN"], *arguments], check=True, stdout=subprocess.DEVNULL)


def create_enforced_topic(library: Librdkafka, topic: str) -> None:
    library.create(topic, 1)
    meridian("schema", "contract", topic, "--value-enforcement", "payload")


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

    # A serializer that may not register schemas finds the same id, by a lookup or as the latest version. So does one
    # that derives the subject from the mirrored topic.
    for use_latest in [False, True]:
        read_only = {**conf, "auto.register.schemas": False, "use.latest.version": use_latest}
        for alias in [topic, f"us.{topic}"]:
            assert serialize(alias, make_format(name, registry("eu"), registry("eu"), read_only)) == event


@pytest.mark.parametrize("name", ["avro", "protobuf", "json"])
def test_serializer_uses_the_version_that_has_tags(name: str) -> None:
    topic, client = f"python-tags-{name}", registry("us")
    serialize(f"{topic}-template", make_format(name, client, client, {}))
    schema = registry("us").get_latest_version(f"{topic}-template-value").schema
    tags = Metadata(MetadataTags({"item": ["PII"]}), None, None)
    tagged = Schema(schema.schema_str, schema.schema_type, schema.references, tags)
    schema_id = client.register_schema(f"{topic}-value", tagged)

    for auto_register in [False, True]:
        event = serialize(topic, make_format(name, registry("us"), client, {"auto.register.schemas": auto_register}))
        assert event.value and int.from_bytes(event.value[1:5], "big") == schema_id
    assert registry("us").get_versions(f"{topic}-value") == [1]


def test_secure_team_uses_protobuf_imports(tmp_path: Path) -> None:
    """The serializer registers `shop/money.proto` each time that it starts."""

    def serialize_as(team: str) -> Event:
        key = tmp_path / team
        if not key.exists():
            meridian("service-account", "create", f"python-{team}")
            meridian("grant", "create", f"service:python-{team}", "developer", f"default/{team}*")
            meridian("api-key", "create", f"service:python-{team}", "--file", str(key))
        tls = {"ssl.ca.location": os.environ["MERIDIAN_TLS_CA"]}
        client = registry("us", {**tls, "basic.auth.user.info": f"{team}:{key.read_text().strip()}"})
        return serialize(f"{team}-orders", make_format("protobuf", client, client, {}))

    with pytest.raises(SchemaRegistryError, match="have an administrator register"):
        serialize_as("billing")
    assert serialize_as("shop") == serialize_as("billing")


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
