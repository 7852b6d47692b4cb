"""Looks up schemas in the registry, and frames payloads in Confluent's wire format."""

import base64
import json
from collections.abc import Callable, Sequence
from typing import Any

from . import proto
from ._cluster import Cluster
from ._records import read_varint, varint
from ._runtime import Waiter
from .errors import DecodeError, MeridianError, PublishError, SettingsError
from .events import RawEvent
from .reasons import Reason
from .schemas import PYDANTIC_REMEDY, Reference, Schema

_SUBJECT_NOT_FOUND, _SCHEMA_NOT_FOUND = "40401", "40403"
# Length of a schema ID, including its first byte: 0 for a number, and 1 for a GUID.
_ID_BYTES = {b"\0": 5, b"\1": 17}


def _message_indexes(schema: str, name: str) -> list[int]:
    """Returns the position of a Protobuf message in the registry's copy of its file, outermost message first."""
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    file = FileDescriptorProto.FromString(base64.b64decode(schema))
    indexes, messages = [], file.message_type
    for part in name.removeprefix(f"{file.package}.").split("."):
        if part not in (names := [message.name for message in messages]):
            raise ValueError(f"the writer's schema has no message {name}")
        indexes.append(names.index(part))
        messages = messages[indexes[-1]].nested_type
    return indexes


def _subject_of(stream: str, schema: Schema[Any]) -> str:
    # An application's own schema class need not inherit from `Schema`.
    if not (hasattr(schema, "subject") and hasattr(schema, "format")):
        expected = f"expected Json(...), Avro(...) or Protobuf(...), got {type(schema).__name__}"
        raise SettingsError(f"invalid schema for stream {stream}: {expected}; {PYDANTIC_REMEDY}")
    return schema.subject or f"{stream}-value"


class Encoder:
    def __init__(self, cluster: Cluster, stream: str, schema: Schema[Any]) -> None:
        self._cluster, self._schema, self._subject = cluster, schema, _subject_of(stream, schema)
        self._encode, self._prefix = schema.encoder(), b""

    async def open(self) -> None:
        schema, tenant = self._schema, await self._cluster.tenant()
        version = await self._resolve(tenant, self._subject, schema.text, schema.references)
        prefix = version.id.to_bytes(5, "big")
        if schema.message_name:
            request = proto.GetSchemaRequest(tenant=tenant, subject=self._subject, id=version.id, serialized=True)
            indexes = _message_indexes((await self._cluster.call(request)).schema.text, schema.message_name)
            prefix += b"\0" if indexes == [0] else b"".join(map(varint, (len(indexes), *indexes)))
        self._prefix = prefix

    async def _resolve(self, tenant: str, subject: str, text: str, imports: Sequence[Reference]) -> proto.SchemaVersion:
        definition = proto.SchemaDefinition(format=self._schema.format, text=text)
        context = f":{subject.split(':')[1]}:" if subject.startswith(":.") else ""
        for each in imports:
            version = await self._resolve(tenant, context + each.name, each.text, each.references)
            definition.references.add(name=each.name, subject=version.subject, version=version.version)
        # A lookup comes first, because a principal that may only publish cannot register.
        try:
            lookup = proto.LookupSchemaRequest(tenant=tenant, subject=subject, schema=definition)
            return (await self._cluster.call(lookup)).version
        except MeridianError as error:
            is_missing = error.details.get("registry_code") in (_SUBJECT_NOT_FOUND, _SCHEMA_NOT_FOUND)
            if not (is_missing and self._schema.register):
                raise
        request = proto.RegisterSchemaRequest(tenant=tenant, subject=subject, schema=definition)
        return (await self._cluster.call(request)).version

    def encode(self, value: object) -> bytes:
        try:
            return self._prefix + self._encode(value)
        except Exception as error:
            message = f"cannot encode the value for subject {self._subject}: {error}"
            failure = PublishError(MeridianError(Reason.INVALID_ARGUMENT, message))
            failure.advice = "Pass a value that matches the schema."
            if self._schema.format == proto.SCHEMA_FORMAT_JSON:
                failure.advice = 'Pass only JSON types. Convert a pydantic model with model_dump(mode="json").'
            raise failure from error


class Decoder:
    def __init__(self, cluster: Cluster, waiter: Waiter, stream: str, schema: Schema[Any]) -> None:
        self._cluster, self._waiter, self._schema = cluster, waiter, schema
        self._subject = _subject_of(stream, schema)
        self._writers: dict[bytes, tuple[Callable[[bytes], object], list[int]]] = {}

    async def decode(self, event: RawEvent) -> object:
        """Raises `DecodeError` if the event is invalid. Other errors mean that its schema could not be fetched."""
        try:
            return None if event.value is None else await self._decode(event.value, event.header("__value_schema_id"))
        except Exception as error:
            if isinstance(error, MeridianError) and error.details.get("registry_code") != _SCHEMA_NOT_FOUND:
                raise
            raise DecodeError(event, error) from error

    async def _decode(self, payload: bytes, header: bytes | None) -> object:
        framed = header or payload
        if not (at := _ID_BYTES.get(framed[:1], 0)) or len(framed) < at:
            if self._schema.format == proto.SCHEMA_FORMAT_JSON and not header:
                return json.loads(payload)
            raise ValueError("the value has no schema ID")
        if (schema_id := framed[:at]) not in self._writers:
            writer = await self._waiter.run(self._fetch(schema_id))
            if (writer.schema.format or proto.SCHEMA_FORMAT_AVRO) != self._schema.format:
                raise ValueError(f"schema {writer.id} is not in the format {type(self._schema).__name__}")
            name = self._schema.message_name
            expected = _message_indexes(writer.schema.text, name) if name else []
            self._writers[schema_id] = self._schema.decoder(writer), expected
        decode, expected = self._writers[schema_id]
        if expected:
            # A header may omit the indexes of the first message.
            count, at = read_varint(framed, at) if at < len(framed) else (0, at)
            indexes = []
            for _ in range(count):
                index, at = read_varint(framed, at)
                indexes.append(index)
            if (indexes or [0]) != expected:
                raise ValueError(f"the value is not a {self._schema.message_name}")
        return decode(payload if header else payload[at:])

    async def _fetch(self, schema_id: bytes) -> proto.GetSchemaResponse:
        import uuid

        request = proto.GetSchemaRequest(tenant=await self._cluster.tenant(), subject=self._subject, serialized=True)
        if schema_id[0]:
            request.guid = str(uuid.UUID(bytes=schema_id[1:]))
        else:
            request.id = int.from_bytes(schema_id, "big")
        return await self._cluster.call(request)
