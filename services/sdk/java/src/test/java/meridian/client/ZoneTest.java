package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.Map;
import meridian.client.shaded.io.grpc.CallOptions;
import meridian.client.shaded.io.grpc.Channel;
import meridian.client.shaded.io.grpc.ClientCall;
import meridian.client.shaded.io.grpc.ClientInterceptor;
import meridian.client.shaded.io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import meridian.client.shaded.io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import meridian.client.shaded.io.grpc.Metadata;
import meridian.client.shaded.io.grpc.MethodDescriptor;
import meridian.client.shaded.v1.SubscribeStart;
import meridian.client.shaded.v1.subset.Topology;
import org.junit.jupiter.api.Test;

/** Consumers read from a node in the client's zone. The configured endpoint acts as a load balancer. */
class ZoneTest implements ClientInterceptor {
  private volatile int respondingNode = 2;
  private String subscribedHost;
  private ClientCall<?, ?> subscribeCall;

  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    ClientCall<Q, R> call = next.newCall(method, options);
    if (method.equals(Subscription.SUBSCRIBE)) {
      subscribedHost = next.authority();
      subscribeCall = call;
    }
    return new SimpleForwardingClientCall<>(call) {
      @Override
      public void start(Listener<R> listener, Metadata headers) {
        super.start(new SimpleForwardingClientCallListener<>(listener) {
          @Override
          public void onMessage(R message) {
            super.onMessage(withZone(message));
          }
        }, headers);
      }
    };
  }

  @SuppressWarnings("unchecked")
  private <R> R withZone(R message) {
    var row = Topology.Node.newBuilder().setId(2).setRegion("fake").setZone("b").setEndpoint("http://nearby.test:1");
    return message instanceof Topology topology ? (R) topology.toBuilder().setNode(respondingNode).addNodes(row).build() : message;
  }

  @Test
  void readsInItsZoneWhileTheNodeIsReachable() throws InterruptedException {
    try (FakeBus bus = new FakeBus().withStream("s", 1)) {
      Settings settings = Settings.resolve(Map.of("endpoints", "http://seed.test:1"), Map.of("MERIDIAN_ZONE", "b"));
      Cluster cluster = bus.client(settings, null, 5000, this).cluster;
      cluster.zone.lookupIntervalMs = 10;
      Publisher publisher = bus.client().publisher("s").build();
      SubscribeStart start = SubscribeStart.newBuilder().setStream(cluster.stream("s")).setCreditBytes(1 << 20).build();
      Subscription subscription = new Subscription(cluster, start, 5000, false, () -> {});
      readUntilSubscribedTo("nearby.test", publisher, subscription);
      // The advertised address now leads to another node.
      respondingNode = 3;
      subscribeCall.cancel("the connection broke", null);
      readUntilSubscribedTo("seed.test", publisher, subscription);
      respondingNode = 2;
      readUntilSubscribedTo("nearby.test", publisher, subscription);
    }
  }

  private void readUntilSubscribedTo(String host, Publisher publisher, Subscription subscription) throws InterruptedException {
    do {
      long offset = publisher.send(Event.of("event")).join().offset();
      ConsumedEvent event = null;
      while (event == null) {
        Thread.sleep(1);
        event = subscription.poll();
      }
      assertEquals(offset, event.offset());
    } while (!host.equals(subscribedHost));
  }
}
