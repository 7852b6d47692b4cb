package meridian.client;

import static meridian.client.ClientTest.assertReason;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Instant;
import java.util.List;
import java.util.Map;
import meridian.client.shaded.io.grpc.CallOptions;
import meridian.client.shaded.io.grpc.Channel;
import meridian.client.shaded.io.grpc.ClientCall;
import meridian.client.shaded.io.grpc.ClientInterceptor;
import meridian.client.shaded.io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import meridian.client.shaded.io.grpc.Metadata;
import meridian.client.shaded.io.grpc.MethodDescriptor;
import meridian.client.shaded.io.grpc.Status;
import meridian.client.shaded.v1.Error;
import meridian.client.shaded.v1.PublishBatchesRequest;
import meridian.client.shaded.v1.PublishBatchesResponse;
import meridian.client.shaded.v1.SubscribeRequest;
import org.junit.jupiter.api.Test;

/** The errors with which a node of release 0.3.0 refuses idempotency keys, delivery times and filters. */
class OldNodeTest implements ClientInterceptor {
  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    String name = method.getFullMethodName().replaceAll("PublishOnce|CheckFilter", "Unknown");
    return new SimpleForwardingClientCall<>(next.newCall(method.toBuilder().setFullMethodName(name).build(), options)) {
      private Listener<R> responses;

      @Override
      public void start(Listener<R> listener, Metadata headers) {
        responses = listener;
        super.start(listener, headers);
      }

      @Override
      @SuppressWarnings("unchecked")
      public void sendMessage(Q message) {
        if (message instanceof PublishBatchesRequest request && request.getBatch().isEmpty()) {
          responses.onMessage((R) PublishBatchesResponse.newBuilder().setRequestId(request.getRequestId())
              .setError(Error.newBuilder().setCode(3).setReason("BAD_BATCH")).build());
        } else if (message instanceof SubscribeRequest request && request.hasFilteredStart()) {
          responses.onClose(Status.INVALID_ARGUMENT.withDescription("the first message of a subscription must be `start`"),
              FakeBus.trailers("INVALID_ARGUMENT"));
        } else {
          super.sendMessage(message);
        }
      }
    };
  }

  @Test
  void refusesNewFeaturesClearly() {
    try (FakeBus bus = new FakeBus().withStream("s", 1).withFilter("true", event -> true)) {
      Client client = bus.client(Map.of(), null, 5000, this);
      Publisher publisher = client.publisher("s").build();
      publisher.send(Event.of("a").withIdempotencyKey("a"));
      PublishException error = assertThrows(PublishException.class, publisher::flush);
      assertEquals("VERSION_UNSUPPORTED", error.reason());
      assertFalse(error.mayBeStored());
      publisher.send(Event.of("b").withDeliveryTime(Instant.now()));
      assertTrue(assertThrows(PublishException.class, publisher::flush).getMessage().contains("too old for delivery times"));
      assertReason("VERSION_UNSUPPORTED", () -> client.consumer("s").filter("true").build());
      assertReason("VERSION_UNSUPPORTED", () -> client.group("s", "g").filter("true").build());
      assertReason("VERSION_UNSUPPORTED", () -> client.queues().put("s", "q", QueueSettings.defaults().withFilter("true")));
      publisher.send(Event.of("c")).join();
      assertEquals(List.of("c"), bus.events("s").stream().map(ConsumedEvent::text).toList());
    }
  }
}
