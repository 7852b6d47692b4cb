"""Replays the registry requests of Confluent's Java serializers and of Kafka Connect's AvroConverter.

Those libraries are not on Maven Central, so they are not run. The paths, parameters, headers and bodies follow the
classes RestService, AbstractKafkaProtobufSerializer and AbstractKafkaAvroDeserializer of confluentinc/schema-registry.
"""

import json
import os
import urllib.request
from typing import Any
from urllib.parse import quote

import pytest

from libraries import Librdkafka

Json = dict[str, Any]

HEADERS = {"Content-Type": "application/vnd.schemaregistry.v1+json", "Confluent-Accept-Unknown-Properties": "true"}
TAGS = {"tags": {"total": ["PII"]}}
AVRO_MONEY = {"type": "record", "name": "Money", "namespace": "java", "fields": [{"name": "unit", "type": "string"}]}
# A generated class has the referenced type inline, without the repeated namespace, and marks its strings.
GENERATED_MONEY = {
    "type": "record",
    "name": "Money",
    "fields": [{"name": "unit", "type": {"type": "string", "avro.java.string": "String"}}],
}
PROTO_MONEY = 'syntax = "proto3";\npackage java;\n\nmessage Money {\n  string unit = 1;\n}\n'
PROTO_ORDER = (
    'syntax = "proto3";\npackage java;\n\nimport "java/money.proto";\n\nmessage Order {\n  .java.Money total = 1;\n}\n'
)
JSON_ORDER = '{"type":"object","properties":{"total":{"$ref":"money.json"}}}'


def avro_order(total: object) -> str:
    fields = [{"name": "total", "type": total}]
    return json.dumps({"type": "record", "name": "Order", "namespace": "java", "fields": fields})


# For each format: the name and text of a referenced schema, the registered text, and the text that a serializer sends.
FORMATS = {
    "AVRO": ("java.Money", json.dumps(AVRO_MONEY), avro_order("java.Money"), avro_order(GENERATED_MONEY)),
    "PROTOBUF": ("java/money.proto", PROTO_MONEY, PROTO_ORDER.replace(".java.Money", "Money"), PROTO_ORDER),
    "JSON": ("money.json", '{"type":"number"}', JSON_ORDER, JSON_ORDER),
}


def call(path: str, body: Json | None = None) -> Json:
    url = os.environ["REGISTRY_EU"].split(",")[0] + path
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), HEADERS)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        result: Json = json.load(response)
    return result


def register(subject: str, body: Json) -> Json:
    return call(f"/subjects/{quote(subject, safe='')}/versions?normalize=false", body)


def look_up(subject: str, body: Json, deleted: str = "false") -> Json:
    return call(f"/subjects/{quote(subject, safe='')}?normalize=false&deleted={deleted}", body)


def deploy(topic: str, schema_type: str) -> int:
    """Creates a topic, and registers a schema with a reference and tags for it. Returns the schema's id."""
    Librdkafka().create(topic, 1)
    name, referenced, text, _ = FORMATS[schema_type]
    register(name, {"schemaType": schema_type, "schema": referenced})
    references = [{"name": name, "subject": name, "version": 1}]
    body = {"schemaType": schema_type, "references": references, "metadata": TAGS, "schema": text}
    return int(register(f"{topic}-value", body)["id"])


@pytest.mark.parametrize("schema_type", FORMATS)
def test_serializer_finds_the_deployed_version(schema_type: str) -> None:
    topic = f"java-{schema_type.lower()}"
    schema_id = deploy(topic, schema_type)
    name, referenced, _, text = FORMATS[schema_type]
    body: Json = {"schemaType": schema_type, "schema": text}
    if schema_type == "PROTOBUF":
        # The serializer first registers each import, and then asks for its version.
        imported = {"schemaType": schema_type, "schema": referenced}
        assert register(name, imported)["id"] == look_up(name, imported)["id"]
        body["references"] = [{"name": name, "subject": name, "version": look_up(name, imported, "true")["version"]}]

    for subject in [f"{topic}-value", f"us.{topic}-value", f"us-v1.{topic}-value"]:
        assert look_up(subject, body)["id"] == schema_id, "auto.register.schemas=false"
        assert register(subject, body)["id"] == schema_id, "auto.register.schemas=true"
        latest = call(f"/subjects/{subject}/versions/latest")
        assert (latest["id"], latest["version"], latest["metadata"]) == (schema_id, 1, TAGS), "use.latest.version=true"


def test_avro_converter_reads_a_mirrored_topic() -> None:
    schema_id, subject = deploy("java-sink", "AVRO"), "us.java-sink-value"
    found = call(f"/schemas/ids/{schema_id}?fetchMaxId=false&subject={subject}")
    [reference] = found["references"]
    assert call(f"/subjects/{reference['subject']}/versions/{reference['version']}?deleted=true")["schema"]
    # The converter gives its Connect schema the version that the fetched schema has in the topic's subject.
    body = {"schemaType": "AVRO", **{field: found[field] for field in ["references", "metadata", "schema"]}}
    assert look_up(subject, body, "true")["version"] == 1
