package meridian.client;

import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import meridian.v1.SchemaDefinition;
import meridian.v1.SchemaFormat;
import meridian.v1.SchemaReference;

/**
 * A schema, and the functions that convert its values with the application's own JSON, Avro or Protobuf library. It is immutable.
 *
 * @param <T> the type of the values
 */
public final class Schema<T> {
  /** Converts a value to its payload, without the schema ID. */
  @FunctionalInterface
  public interface Encoder<T> {
    byte[] encode(T value) throws Exception;
  }

  /** Converts a payload to a value. */
  @FunctionalInterface
  public interface Decoder<T> {
    T decode(byte[] payload) throws Exception;
  }

  /** Creates the decoder for a schema that wrote events. It is called once for each such schema. */
  @FunctionalInterface
  public interface Resolver<T> {
    Decoder<T> decoderFor(String writerSchema) throws Exception;
  }

  final SchemaDefinition definition;
  final Encoder<T> encoder;
  final Resolver<T> resolver;
  /** The position of a Protobuf message in its file, and within its enclosing messages. */
  final int[] messageIndexes;

  private Schema(SchemaDefinition.Builder definition, Encoder<T> encoder, Resolver<T> resolver, int... messageIndexes) {
    this.definition = definition.build();
    this.encoder = Objects.requireNonNull(encoder, "encoder");
    this.resolver = Objects.requireNonNull(resolver, "resolver");
    this.messageIndexes = messageIndexes;
  }

  /** Describes values with a JSON Schema. */
  public static <T> Schema<T> json(String text, Encoder<T> encoder, Decoder<T> decoder) {
    return new Schema<>(define(SchemaFormat.SCHEMA_FORMAT_JSON, text), encoder, writerSchema -> decoder);
  }

  /** Describes values in Avro's binary encoding, which can be decoded only with the schema that wrote them. */
  public static <T> Schema<T> avro(String text, Encoder<T> encoder, Resolver<T> resolver) {
    return new Schema<>(define(SchemaFormat.SCHEMA_FORMAT_AVRO, text), encoder, resolver);
  }

  /** Describes a message of a .proto file: by default the first one, or else the one at these zero-based indexes, outermost first. */
  public static <T> Schema<T> protobuf(String text, Encoder<T> encoder, Decoder<T> decoder, int... messageIndexes) {
    Arrays.stream(messageIndexes).forEach(index -> Arguments.between("message index", index, 0, 1 << 20));
    int[] indexes = Arrays.equals(messageIndexes, new int[] {0}) ? new int[0] : messageIndexes.clone();
    return new Schema<>(define(SchemaFormat.SCHEMA_FORMAT_PROTOBUF, text), encoder, writerSchema -> decoder, indexes);
  }

  /** Returns a copy that imports a version of another subject under a name. Version 0 is the latest. */
  public Schema<T> withReference(String name, String subject, int version) {
    SchemaReference.Builder reference = SchemaReference.newBuilder().setName(name).setSubject(subject).setVersion(version);
    return new Schema<>(definition.toBuilder().addReferences(reference), encoder, resolver, messageIndexes);
  }

  /** Returns the indexes of this schema's message in another version of its file, which may have another order. Null if it is absent. */
  List<Integer> indexesIn(String writerText) {
    List<Integer> own = messageIndexes.length == 0 ? List.of(0) : Arrays.stream(messageIndexes).boxed().toList();
    for (Map.Entry<String, List<Integer>> message : ProtoFile.messages(definition.getText()).entrySet()) {
      if (message.getValue().equals(own)) {
        return ProtoFile.messages(writerText).get(message.getKey());
      }
    }
    // The text is a serialized descriptor.
    return own;
  }

  private static SchemaDefinition.Builder define(SchemaFormat format, String text) {
    return SchemaDefinition.newBuilder().setFormat(format).setText(Objects.requireNonNull(text, "the schema's text is null"));
  }
}
