package meridian.client;

import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import java.lang.System.Logger.Level;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.function.Supplier;
import meridian.client.Nodes.Node;
import meridian.v1.StreamRef;
import meridian.v1.subset.GetTopologyRequest;
import meridian.v1.subset.Topology;

/** A client's connections. Makes calls with retries and failover, and discovers the other nodes of a region. */
final class Cluster {
  static final MethodDescriptor<GetTopologyRequest, Topology> GET_TOPOLOGY =
      Rpc.method("ClusterService/GetTopology", GetTopologyRequest.getDefaultInstance(), Topology.getDefaultInstance());
  static final long ATTEMPT_TIMEOUT_MS = 30_000;
  /** Time for which publishers, consumers and workers retry by default. */
  static final long OUTAGE_TIMEOUT_MS = 120_000;
  static final long NO_DEADLINE = Long.MAX_VALUE;
  private static final long DISCOVERY_INTERVAL_MS = 60_000;

  final Nodes nodes;
  final ZoneLocator zone;
  final Credentials credentials;
  final String tenant;
  /** The cluster's UUID and bootstrap time. Requests carry it, so that the other side of a split brain rejects them. */
  volatile String bootstrapId;
  private final Function<Endpoint, ManagedChannelBuilder<?>> channels;
  private final long retryTimeoutMs;
  private final Set<Connection> connections = ConcurrentHashMap.newKeySet();
  private final Map<String, Long> nextDiscoveryMs = new ConcurrentHashMap<>();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();

  /** Uses the network unless {@code channels} is set. {@code tokenSource} may be null. */
  Cluster(Settings settings, Callable<String> tokenSource, long retryTimeoutMs, Function<Endpoint, ManagedChannelBuilder<?>> channels) {
    this.nodes = new Nodes(settings.endpoints());
    this.zone = new ZoneLocator(this, settings.zone());
    this.credentials = new Credentials(settings.credentials(), tokenSource);
    this.tenant = settings.tenant();
    this.retryTimeoutMs = retryTimeoutMs;
    this.channels = channels == null ? credentials::channel : channels;
  }

  /** Connects to a node, and fails early on a wrong address, certificate or API key. */
  void start(long deadlineMs) {
    Time.daemon("health").newThread(() -> {
      while (!Time.await(closed, 500)) {
        connections.removeIf(Connection::isTerminated);
        connections.forEach(Connection::checkHealth);
      }
    }).start();
    if (credentials.tokens != null) {
      credentials.tokens.start();
    }
    onAnyNode(deadlineMs, node -> topology(node, deadlineMs));
  }

  StreamRef stream(String name) {
    return StreamRef.newBuilder().setTenant(tenant).setStream(Objects.requireNonNull(name, "the stream's name is null")).build();
  }

  /** Returns the deadline of an operation that starts now. A timeout of 0 sets none. */
  static long deadlineMs(long timeoutMs) {
    return timeoutMs == 0 ? NO_DEADLINE : Time.nowMs() + timeoutMs;
  }

  <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
    return call(method, request, NO_DEADLINE);
  }

  <Q, R> R call(MethodDescriptor<Q, R> method, Q request, long deadlineMs) {
    return onAnyNode(deadlineMs, node -> attempt(node, method, request, deadlineMs));
  }

  /** Retries until the deadline, or for the client's retry timeout if there is none. */
  <R> R onAnyNode(long deadlineMs, Function<Node, R> attempt) {
    return retry(deadlineMs == NO_DEADLINE ? retryTimeoutMs : Long.MAX_VALUE, deadlineMs, () -> attempt.apply(nodes.pick(null)));
  }

  <R> R retry(Supplier<R> attempt) {
    return retry(retryTimeoutMs, NO_DEADLINE, attempt);
  }

  /** Retries until attempts have been failing for {@code timeoutMs}, or until the deadline. */
  <R> R retry(long timeoutMs, long deadlineMs, Supplier<R> attempt) {
    Retry retry = new Retry();
    for (int untrusted = 0; ; ) {
      try {
        return attempt.get();
      } catch (MeridianException e) {
        // Once any node has responded, a TLS failure may be temporary, as during a certificate rotation.
        if (!e.isRetryable() || e.is(MeridianException.UNTRUSTED) && nextDiscoveryMs.isEmpty() && ++untrusted >= nodes.all().size()) {
          throw e;
        }
        long delayMs = retry.onFailure(e, Time.nowMs());
        if (retry.failingMs() >= timeoutMs) {
          throw retry.timeout(e);
        }
        Time.await(closed, Math.min(Math.min(delayMs, timeoutMs), deadlineMs - Time.nowMs()));
        if (Time.nowMs() >= deadlineMs) {
          throw Errors.unreachable("the call exceeded its timeout, and may still take effect (last error: " + e.getMessage()
              + "); check that the node is ready, or raise the timeout");
        }
      }
    }
  }

  <Q, R> R attempt(Node node, MethodDescriptor<Q, R> method, Q request) {
    return attempt(node, method, request, NO_DEADLINE);
  }

  <Q, R> R attempt(Node node, MethodDescriptor<Q, R> method, Q request, long deadlineMs) {
    return unary(node, method, request, Math.min(ATTEMPT_TIMEOUT_MS, deadlineMs - Time.nowMs()), () -> {}).await();
  }

  /** Starts a call on one of the node's shared connections. Publishers and consumers have their own, to avoid head-of-line blocking. */
  <Q, R> Connection.Call<Q, R> unary(Node node, MethodDescriptor<Q, R> method, Q request, long timeoutMs, Runnable onEvent) {
    synchronized (node) {
      node.connections.removeIf(each -> !each.isUsable());
      Connection connection = node.connections.stream().filter(Connection::hasRoom).findFirst().orElse(null);
      if (connection == null) {
        connection = connect(node);
        node.connections.add(connection);
      }
      return connection.unary(method, request, timeoutMs, onEvent);
    }
  }

  Connection connect(Node node) {
    Connection connection = new Connection(this, node, channels.apply(node.endpoint).directExecutor().disableRetry()
        .maxInboundMessageSize(Rpc.MAX_MESSAGE_BYTES).userAgent("meridian-java/0.4.0").build());
    connections.add(connection);
    if (isClosed()) {
      connection.close();
      throw Errors.closed("client");
    }
    return connection;
  }

  Topology topology(Node node) {
    return topology(node, NO_DEADLINE);
  }

  private Topology topology(Node node, long deadlineMs) {
    Topology topology = attempt(node, GET_TOPOLOGY, GetTopologyRequest.getDefaultInstance(), deadlineMs);
    nodes.onTopology(node, topology);
    return topology;
  }

  String regionOf(Node node) {
    return node.region == null ? topology(node).getRegion() : node.region;
  }

  synchronized void onSuccess(Node node) {
    nodes.onSuccess(node);
    if (credentials.tokens != null) {
      credentials.tokens.onSuccess();
    }
    String region = String.valueOf(node.region);
    if (Time.nowMs() >= nextDiscoveryMs.getOrDefault(region, 0L)) {
      nextDiscoveryMs.put(region, Time.nowMs() + DISCOVERY_INTERVAL_MS);
      Time.daemon("discovery").newThread(() -> discover(node)).start();
    }
  }

  private void discover(Node source) {
    try {
      Topology topology = topology(source);
      for (Node node : nodes.onTopology(source, topology)) {
        nodes.add(node, probe(node, topology.getClusterUuid()));
      }
    } catch (MeridianException e) {
      Errors.LOG.log(Level.DEBUG, "failed to discover other nodes", e);
    }
  }

  /** Returns the ID of the node that answers at an advertised address, or 0 if no node of this cluster does. */
  int probe(Node node, String clusterUuid) {
    Connection connection = connect(node);
    var call = connection.unary(GET_TOPOLOGY, GetTopologyRequest.getDefaultInstance(), Connection.PROBE_MS, () -> {});
    Time.await(call.done, Long.MAX_VALUE);
    connection.close();
    Topology answer = call.hasResponse ? call.poll() : Topology.getDefaultInstance();
    return answer.getClusterUuid().equals(clusterUuid) ? answer.getNode() : 0;
  }

  /** Adopts a response's bootstrap ID, unless it names another bootstrap of the same cluster. */
  synchronized boolean acceptBootstrapId(String id) {
    if (id != null && bootstrapId != null && !id.equals(bootstrapId) && bootstrapId.startsWith(id.split("/")[0] + "/")) {
      return false;
    }
    bootstrapId = id == null ? bootstrapId : id;
    return true;
  }

  boolean isClosed() {
    return closed.isDone();
  }

  void close() {
    closed.complete(null);
    if (credentials.tokens != null) {
      credentials.tokens.close();
    }
    connections.forEach(Connection::close);
  }
}
