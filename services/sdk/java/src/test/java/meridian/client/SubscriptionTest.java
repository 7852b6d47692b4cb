package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import meridian.client.shaded.io.grpc.CallOptions;
import meridian.client.shaded.io.grpc.Channel;
import meridian.client.shaded.io.grpc.ClientCall;
import meridian.client.shaded.io.grpc.ClientInterceptor;
import meridian.client.shaded.io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import meridian.client.shaded.io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import meridian.client.shaded.io.grpc.Metadata;
import meridian.client.shaded.io.grpc.MethodDescriptor;
import meridian.client.shaded.v1.SubscribeRequest;
import meridian.client.shaded.v1.SubscribeResponse;
import meridian.client.shaded.v1.SubscribeStart;
import org.junit.jupiter.api.Test;

/** The state that a subscription keeps when it reconnects. */
class SubscriptionTest implements ClientInterceptor {
  private final List<Long> sentGenerations = new ArrayList<>();

  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    return new SimpleForwardingClientCall<>(next.newCall(method, options)) {
      @Override
      public void sendMessage(Q message) {
        if (message instanceof SubscribeRequest request && request.hasStart()) {
          sentGenerations.add(request.getStart().getInitialPurgeGeneration());
        }
        super.sendMessage(message);
      }

      @Override
      public void start(Listener<R> listener, Metadata headers) {
        super.start(new SimpleForwardingClientCallListener<>(listener) {
          @Override
          public void onMessage(R message) {
            super.onMessage(withPurgeGeneration(message));
          }
        }, headers);
      }
    };
  }

  @SuppressWarnings("unchecked")
  private static <R> R withPurgeGeneration(R message) {
    if (message instanceof SubscribeResponse response && response.hasStarted()) {
      return (R) response.toBuilder().setStarted(response.getStarted().toBuilder().setInitialPurgeGeneration(7)).build();
    }
    return message;
  }

  @Test
  void reconnectSendsTheInitialPurgeGeneration() throws InterruptedException {
    try (FakeBus bus = new FakeBus().withStream("s", 1)) {
      Cluster cluster = bus.client(Map.of(), null, 5000, this).cluster;
      SubscribeStart start = SubscribeStart.newBuilder().setStream(cluster.stream("s")).build();
      Subscription subscription = new Subscription(cluster, start, 5000, false, () -> {});
      while (!subscription.start()) {
        Thread.sleep(1);
      }
      subscription.disconnect();
      subscription.start();
      assertEquals(List.of(0L, 7L), sentGenerations);
    }
  }
}
