package meridian.client;

import com.google.protobuf.CodedInputStream;
import com.google.protobuf.CodedOutputStream;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import meridian.v1.GetSchemaRequest;
import meridian.v1.GetSchemaResponse;
import meridian.v1.LookupSchemaRequest;
import meridian.v1.LookupSchemaResponse;
import meridian.v1.RegisterSchemaRequest;
import meridian.v1.RegisterSchemaResponse;
import meridian.v1.SchemaDefinition;
import meridian.v1.SchemaFormat;

/**
 * Converts typed values to and from the wire format of Confluent's serializers, so that Kafka applications can share the stream. It is
 * thread-safe, and contacts the schema registry only on the first use of each schema.
 *
 * @param <T> the type of the values
 */
public final class Serde<T> {
  static final MethodDescriptor<LookupSchemaRequest, LookupSchemaResponse> LOOKUP =
      Rpc.method("SchemaService/LookupSchema", LookupSchemaRequest.getDefaultInstance(), LookupSchemaResponse.getDefaultInstance());
  static final MethodDescriptor<RegisterSchemaRequest, RegisterSchemaResponse> REGISTER =
      Rpc.method("SchemaService/RegisterSchema", RegisterSchemaRequest.getDefaultInstance(), RegisterSchemaResponse.getDefaultInstance());
  static final MethodDescriptor<GetSchemaRequest, GetSchemaResponse> GET =
      Rpc.method("SchemaService/GetSchema", GetSchemaRequest.getDefaultInstance(), GetSchemaResponse.getDefaultInstance());

  /** A schema that wrote events. For Protobuf, {@code indexes} is the position of the reader's message in it, or null if it is absent. */
  private record Writer<T>(Schema.Decoder<T> decoder, List<Integer> indexes) {}

  private final Cluster cluster;
  private final String subject;
  private final Schema<T> schema;
  private final boolean isProtobuf;
  /** Keyed by a schema's number or GUID. */
  private final Map<Object, Writer<T>> writers = new ConcurrentHashMap<>();
  private volatile int schemaId;

  Serde(Cluster cluster, String subject, Schema<T> schema) {
    this.cluster = cluster;
    this.subject = subject;
    this.schema = schema;
    isProtobuf = schema.definition.getFormat() == SchemaFormat.SCHEMA_FORMAT_PROTOBUF;
  }

  /** Encodes a value. The first call registers the schema if it is missing, which needs the permission {@code manage-streams}. */
  public byte[] serialize(T value) {
    Objects.requireNonNull(value, "the value is null; to delete a key, use Event.tombstone");
    schemaId = schemaId == 0 ? lookUpOrRegister() : schemaId;
    try {
      ByteArrayOutputStream bytes = new ByteArrayOutputStream();
      CodedOutputStream out = CodedOutputStream.newInstance(bytes, 64);
      out.writeRawBytes(ByteBuffer.allocate(5).putInt(1, schemaId).array());
      if (isProtobuf) {
        out.writeSInt32NoTag(schema.messageIndexes.length);
        for (int index : schema.messageIndexes) {
          out.writeSInt32NoTag(index);
        }
      }
      out.writeRawBytes(schema.encoder.encode(value));
      out.flush();
      return bytes.toByteArray();
    } catch (Exception e) {
      throw badValue("cannot encode a value for subject " + subject, e);
    }
  }

  /** Decodes an event's value with the schema that wrote it. Returns null for a tombstone, and fails with {@code BAD_VALUE} for bad data. */
  public T deserialize(ConsumedEvent event) {
    if (event.value() == null) {
      return null;
    }
    byte[] header = event.header("__value_schema_id").map(Header::value).orElse(null);
    try {
      ByteBuffer frame = ByteBuffer.wrap(header == null ? event.value() : header);
      int magic = frame.remaining() < 5 ? -1 : frame.get();
      if (magic != 0 && magic != 1) {
        throw new IOException("it does not start with a schema ID");
      }
      Writer<T> writer = writer(magic == 0 ? (Object) frame.getInt() : new UUID(frame.getLong(), frame.getLong()));
      CodedInputStream indexes = CodedInputStream.newInstance(frame);
      if (isProtobuf && !readIndexes(indexes).equals(writer.indexes())) {
        throw new IOException("it is another Protobuf message than the one that this Serde decodes");
      }
      int start = header == null ? frame.position() + indexes.getTotalBytesRead() : 0;
      return writer.decoder().decode(Arrays.copyOfRange(event.value(), start, event.value().length));
    } catch (MeridianException e) {
      throw isMissing(e) ? badValue("cannot decode " + event, e) : e;
    } catch (Exception e) {
      throw badValue("cannot decode " + event, e);
    }
  }

  /** A count of 0 selects the first message, and a header may omit it. */
  private static List<Integer> readIndexes(CodedInputStream in) throws IOException {
    List<Integer> indexes = new ArrayList<>();
    for (int count = in.isAtEnd() ? 0 : in.readSInt32(); count > 0; count--) {
      indexes.add(in.readSInt32());
    }
    return indexes.isEmpty() ? List.of(0) : indexes;
  }

  private Writer<T> writer(Object id) throws Exception {
    if (!writers.containsKey(id)) {
      GetSchemaRequest.Builder request = GetSchemaRequest.newBuilder().setTenant(cluster.tenant).setSubject(subject);
      SchemaDefinition writer = cluster.call(GET, (id instanceof Integer number ? request.setId(number) : request.setGuid(id.toString()))
          .build()).getSchema();
      if (writer.getFormat() != schema.definition.getFormat()) {
        throw new IOException("schema " + id + " has the format " + writer.getFormat() + ", expected " + schema.definition.getFormat());
      }
      writers.put(id, new Writer<>(schema.resolver.decoderFor(writer.getText()), isProtobuf ? schema.indexesIn(writer.getText()) : null));
    }
    return writers.get(id);
  }

  private int lookUpOrRegister() {
    try {
      return cluster.call(LOOKUP, LookupSchemaRequest.newBuilder().setTenant(cluster.tenant).setSubject(subject)
          .setSchema(schema.definition).build()).getVersion().getId();
    } catch (MeridianException e) {
      if (!isMissing(e)) {
        throw e;
      }
      return cluster.call(REGISTER, RegisterSchemaRequest.newBuilder().setTenant(cluster.tenant).setSubject(subject)
          .setSchema(schema.definition).build()).getVersion().getId();
    }
  }

  /** Recognises the registry's codes for an unknown subject and an unknown schema. */
  private static boolean isMissing(MeridianException error) {
    return error.number("registry_code") == 40401 || error.number("registry_code") == 40403;
  }

  private static MeridianException badValue(String description, Exception cause) {
    return new MeridianException(Code.INVALID_ARGUMENT, MeridianException.BAD_VALUE, description + ": " + cause, Map.of(), Duration.ZERO, cause);
  }
}
