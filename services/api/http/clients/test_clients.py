"""Publishes with curl and the CloudEvents SDK, and reads the events with a Kafka client. Run by test.sh."""

import json
import os
import re
import subprocess
import tomllib
import unittest
from contextlib import closing
from pathlib import Path

import jsonschema
import openapi_spec_validator
import requests
from cloudevents.core.bindings import http, kafka
from cloudevents.core.v1.event import CloudEvent
from confluent_kafka import Consumer, TopicPartition

CONFIG = tomllib.loads((Path(os.environ["MERIDIAN_CLUSTER"]).parent / "us-1/node.toml").read_text())
NODE = f"https://{CONFIG['listen']['client']}"
KEY = os.environ["MERIDIAN_API_KEY"]
OPENAPI = requests.get(f"{NODE}/v1/openapi.json", timeout=60).json()


def run(*command, stdin=""):
    return subprocess.check_output(command, input=stdin, text=True, env={**os.environ, "NODE": NODE}, timeout=120)


def validate(schema, text):
    reference = {"$ref": f"#/components/schemas/{schema}", "components": OPENAPI["components"]}
    jsonschema.validate(json.loads(text), reference)


def create_stream(name):
    run("meridian", "stream", "create", name, "--partitions", "1")
    return f"{NODE}/v1/streams/{name}/events"


def read(topic):
    settings = {
        "bootstrap.servers": os.environ["KAFKA"],
        "group.id": topic,
        "enable.auto.commit": False,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": os.environ["CURL_CA_BUNDLE"],
        "sasl.mechanism": "PLAIN",
        "sasl.username": "user:owner",
        "sasl.password": KEY,
    }
    with closing(Consumer(settings)) as consumer:
        partition = TopicPartition(topic, 0, 0)
        consumer.assign([partition])
        records = consumer.consume(consumer.get_watermark_offsets(partition, 60)[1], 60)
        return [kafka.KafkaMessage(dict(r.headers() or []), r.key(), r.value()) for r in records]


class ClientTests(unittest.TestCase):
    def test_openapi_document_is_valid(self):
        openapi_spec_validator.OpenAPIV31SpecValidator(OPENAPI).validate()

    def test_head_response_has_no_body(self):
        self.assertIn("HTTP/2 405", run("curl", "-sS", "--http2", "--head", f"{NODE}/v1/streams/orders/events"))

    def test_commands_of_the_manual(self):
        page = Path("docs/develop/http.md").read_text()
        output = run("bash", "-euc", "".join(re.findall(r"```sh\n(.*?)```", page, re.S)))
        responses = re.findall(r"^\{.*", output + page, re.M)
        self.assertEqual(len(responses), 8)
        for response in responses:
            validate("Success", response)
        first, repeat = (json.loads(response)["results"][0] for response in responses[2:4])
        self.assertEqual((repeat["position"]["hlc"], repeat["duplicate"]), (first["position"]["hlc"], True))
        records = read("orders")
        self.assertEqual([record.key for record in records], [b"ada", None, b"\xff", b"bob", None, None])
        values = [b'{"order": 1, "amount": 9.50}', b"refund 1", b"\0\xff"]
        self.assertEqual([record.value for record in records[:3]], values)
        self.assertEqual(records[1].headers, {"type": b"refund"})
        for order, event in enumerate(map(kafka.from_kafka_event, records[3:]), start=2):
            self.assertEqual((event.get_id(), event.get_data()), (str(order), {"order": order}))

    def test_cloud_events_are_unchanged_in_every_mode(self):
        url = create_stream("cloud")
        attributes = {"type": "t", "source": "/shop", "subject": '"100%" €', "partitionkey": "zoë"}
        data = {"application/json": {"n": 2**64}, "text/plain": "grüße", "application/octet-stream": b"\0\xff"}
        events = [CloudEvent({**attributes, "datacontenttype": kind}, value) for kind, value in data.items()]
        structured = [http.to_structured_event(event) for event in events]
        for message in structured:
            validate("CloudEvent", message.body)
        # The SDK has no batch mode.
        array = b"[" + b",".join(message.body for message in structured) + b"]"
        batch = http.HTTPMessage({"content-type": "application/cloudevents-batch+json"}, array)
        with requests.Session() as session:
            session.headers["authorization"] = f"Bearer {KEY}"
            for message in [*map(http.to_binary_event, events), *structured, batch]:
                validate("Success", session.post(url, message.body, headers=message.headers, timeout=60).text)
        for record, sent in zip(read("cloud"), events * 3, strict=True):
            received = kafka.from_kafka_event(record)
            self.assertEqual(received.get_attributes(), sent.get_attributes())
            self.assertEqual((record.key.decode(), received.get_data()), ("zoë", sent.get_data()))

    def test_curl_receives_the_outcome_of_large_uploads(self):
        url = create_stream("large")
        batch = json.dumps([{"value": "x" * 800}] * 10_000)
        cases = [(url, KEY, batch, 200), (url, KEY, batch * 2, 413), (url, "mk_x", batch, 401), (NODE, KEY, "{}", 404)]
        for version in ["--http1.1", "--http2", "--no-alpn"]:
            for target, key, body, expected in cases:
                with self.subTest(version=version, status=expected):
                    options = [version, "-sS", "--oauth2-bearer", key, "--json", "@-", "-w", "%{http_code}"]
                    response, status = run("curl", *options, target, stdin=body).splitlines()
                    self.assertEqual(int(status), expected, response)
                    validate("Success" if expected == 200 else "Failure", response)


if __name__ == "__main__":
    unittest.main()
