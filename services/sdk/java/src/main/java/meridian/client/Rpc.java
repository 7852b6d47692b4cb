package meridian.client;

import com.google.protobuf.CodedInputStream;
import com.google.protobuf.MessageLite;
import com.google.protobuf.UnsafeByteOperations;
import io.grpc.Drainable;
import io.grpc.KnownLength;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.io.UncheckedIOException;

/** Describes the gRPC methods that the client calls. All are declared as streaming, which is the same on the wire. */
final class Rpc {
  /** The largest batch plus its envelope. */
  static final int MAX_MESSAGE_BYTES = 9 << 20;

  private Rpc() {}

  /** Describes a method such as "EventService/Publish". The package name is not a constant, because shading would rewrite it. */
  static <Q extends MessageLite, R extends MessageLite> MethodDescriptor<Q, R> method(String name, Q request, R response) {
    return MethodDescriptor.newBuilder(new Marshaller<>(request), new Marshaller<>(response)).setType(MethodType.BIDI_STREAMING)
        .setFullMethodName(String.join(".", "meridian", "v1", name)).build();
  }

  /** Copies a batch only once in each direction. */
  record Marshaller<T extends MessageLite>(T prototype) implements MethodDescriptor.Marshaller<T> {
    @Override
    public InputStream stream(T message) {
      return new MessageStream(message);
    }

    @Override
    @SuppressWarnings("unchecked")
    public T parse(InputStream in) {
      try {
        byte[] bytes = new byte[in.available()];
        in.readNBytes(bytes, 0, bytes.length);
        CodedInputStream coded = UnsafeByteOperations.unsafeWrap(bytes).newCodedInput();
        coded.enableAliasing(true);
        return (T) prototype.getParserForType().parseFrom(coded);
      } catch (IOException e) {
        throw new UncheckedIOException(e);
      }
    }
  }

  private static final class MessageStream extends InputStream implements Drainable, KnownLength {
    private final MessageLite message;
    private InputStream copy;

    MessageStream(MessageLite message) {
      this.message = message;
    }

    @Override
    public int drainTo(OutputStream out) throws IOException {
      message.writeTo(out);
      return message.getSerializedSize();
    }

    @Override
    public int available() throws IOException {
      return copy == null ? message.getSerializedSize() : copy.available();
    }

    @Override
    public int read() throws IOException {
      copy = copy == null ? message.toByteString().newInput() : copy;
      return copy.read();
    }
  }
}
