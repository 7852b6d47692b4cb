"""The schema formats of typed events. Pass one as `schema=` to a publisher, consumer or worker."""

import base64
import io
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message import Message

from . import proto
from .errors import SettingsError

PYDANTIC_REMEDY = (
    'for a pydantic model, pass Json({"$schema": "https://json-schema.org/draft/2020-12/schema", '
    "**Model.model_json_schema()})"
)


class Reference(NamedTuple):
    """A schema that another schema refers to. Its name is also its subject."""

    name: str
    text: str
    references: Sequence[Reference] = ()


class Schema[T](ABC):
    """Converts between values and payloads.

    A publisher looks up its schema under `subject`, which defaults to `STREAM-value`. If the schema is missing and
    `register` is true, the publisher registers it, which needs the permission `manage-streams`.
    """

    format: int
    message_name = ""

    def __init__(
        self,
        schema: str | Mapping[str, Any],
        *,
        references: Sequence[Reference] = (),
        subject: str | None = None,
        register: bool = True,
    ) -> None:
        try:
            self.text = schema if isinstance(schema, str) else json.dumps(schema)
        except TypeError as error:
            problem = f"invalid schema definition: expected JSON text or a dict, but {error}"
            raise SettingsError(f"{problem}; {PYDANTIC_REMEDY}") from None
        self.references, self.subject, self.register = references, subject, register

    @abstractmethod
    def encoder(self) -> Callable[[T], bytes]:
        """Returns a function that encodes a value."""

    @abstractmethod
    def decoder(self, writer: proto.GetSchemaResponse) -> Callable[[bytes], T]:
        """Returns a function that decodes the payloads of a writer's schema."""


class Json(Schema[Any]):
    """JSON values with a JSON Schema. Only a stream's contract validates them. Consumers also accept plain JSON."""

    format = proto.SCHEMA_FORMAT_JSON

    def encoder(self) -> Callable[[Any], bytes]:
        return lambda value: json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()

    def decoder(self, writer: proto.GetSchemaResponse) -> Callable[[bytes], Any]:
        return json.loads


class Avro(Schema[Any]):
    """Avro values, with records as dicts. Needs the extra `avro`. Consumers resolve a writer's schema to their own."""

    format = proto.SCHEMA_FORMAT_AVRO

    def __init__(self, schema: str | Mapping[str, Any], **options: Any) -> None:
        super().__init__(schema, **options)
        try:
            import fastavro
        except ImportError:
            raise SettingsError("Avro needs fastavro; install the client with the extra [avro]") from None
        self._avro = fastavro
        self._parsed = self._parse([*_flatten(self.references), self.text])

    def _parse(self, texts: list[str]) -> Any:
        names: dict[str, Any] = {}
        return [self._avro.parse_schema(json.loads(text), names) for text in dict.fromkeys(texts)][-1]

    def encoder(self) -> Callable[[Any], bytes]:
        def encode(value: Any) -> bytes:
            self._avro.schemaless_writer(payload := io.BytesIO(), self._parsed, value, strict_allow_default=True)
            return payload.getvalue()

        return encode

    def decoder(self, writer: proto.GetSchemaResponse) -> Callable[[bytes], Any]:
        written_with = self._parse([*(dependency.text for dependency in writer.dependencies), writer.schema.text])
        return lambda payload: self._avro.schemaless_reader(io.BytesIO(payload), written_with, self._parsed)


class Protobuf[M: Message](Schema[M]):
    """Messages of a generated class. The files that its `.proto` file imports are registered under their paths."""

    format = proto.SCHEMA_FORMAT_PROTOBUF

    def __init__(self, message_type: type[M], *, subject: str | None = None, register: bool = True) -> None:
        descriptor: Any = message_type.DESCRIPTOR
        file = _reference_to(descriptor.file)
        super().__init__(file.text, references=file.references, subject=subject, register=register)
        self._type, self.message_name = message_type, descriptor.full_name

    def encoder(self) -> Callable[[M], bytes]:
        def encode(value: M) -> bytes:
            if not isinstance(value, self._type):
                raise TypeError(f"expected a {self.message_name}, got {type(value).__name__}")
            return value.SerializeToString()

        return encode

    def decoder(self, writer: proto.GetSchemaResponse) -> Callable[[bytes], M]:
        return self._type.FromString


def _flatten(references: Sequence[Reference]) -> list[str]:
    return [text for each in references for text in (*_flatten(each.references), each.text)]


def _reference_to(file: FileDescriptor) -> Reference:
    imports = [_reference_to(each) for each in file.dependencies if not each.name.startswith("google/protobuf/")]
    return Reference(file.name, base64.b64encode(file.serialized_pb).decode(), imports)
