package meridian.client;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import meridian.v1.subset.Topology;

/** Tracks the health of the known nodes, and selects one for each call. The choice changes only when a node fails. */
final class Nodes {
  /** Number of consecutive rejections after which a node that is up counts as failed, so that another region may be tried. */
  private static final int MAX_REJECTIONS = 4;
  /** Time for which interruptions do not count as failures. One reload of a proxy can interrupt several calls. */
  private static final long INTERRUPTION_GRACE_MS = 250;

  /** A configured or discovered node. */
  static final class Node {
    final Endpoint endpoint;
    /** Null until it is known. */
    volatile String region;
    /** Shared by unary calls, and guarded by the node. */
    final List<Connection> connections = new ArrayList<>();
    private int id;
    private int failures;
    private long backoffUntilMs;
    /** Time of the first interruption since the last success, or null. */
    private Long interruptedAtMs;

    Node(Endpoint endpoint, String region) {
      this.endpoint = endpoint;
      this.region = region;
    }
  }

  /** The first configured node. */
  final Node first;
  /** In order of preference. A node that fails moves to the end. */
  private final List<Node> all = new ArrayList<>();
  private Node current;

  Nodes(Map<Endpoint, String> endpoints) {
    endpoints.forEach((endpoint, region) -> all.add(new Node(endpoint, region.isEmpty() ? null : region)));
    first = all.getFirst();
    current = first;
  }

  /** Returns a node that may be in the region. If the region is null or has no node, returns any node, preferring the current region. */
  synchronized Node pick(String region) {
    boolean isRestricted = region != null && mayReach(region);
    String preferred = isRestricted ? region : current.region;
    long nowMs = Time.nowMs();
    Node best = all.stream().filter(node -> !isRestricted || node.region == null || node.region.equals(region))
        .min(Comparator.<Node>comparingLong(node -> Math.max(node.backoffUntilMs, nowMs))
            .thenComparing(node -> !Objects.equals(node.region, preferred))).orElseThrow();
    current = isRestricted ? current : best;
    return best;
  }

  synchronized boolean mayReach(String region) {
    return all.stream().anyMatch(node -> node.region == null || node.region.equals(region));
  }

  synchronized List<Node> all() {
    return List.copyOf(all);
  }

  synchronized void onSuccess(Node node) {
    node.failures = 0;
    node.backoffUntilMs = 0;
    node.interruptedAtMs = null;
  }

  /** Counts an interruption as a failure only once the node has had time for a retry. */
  synchronized void onInterruption(Node node, MeridianException error) {
    long nowMs = Time.nowMs();
    node.interruptedAtMs = Objects.requireNonNullElse(node.interruptedAtMs, nowMs);
    if (node.backoffUntilMs != 0 || nowMs - node.interruptedAtMs >= INTERRUPTION_GRACE_MS) {
      onFailure(node, error);
    }
  }

  synchronized void onFailure(Node node, MeridianException error) {
    if (!error.is("QUOTA_EXCEEDED") && all.remove(node)) {
      all.add(node);
      if (error.isLocal() || error.is("NOT_READY") || node.failures >= MAX_REJECTIONS) {
        node.backoffUntilMs = Time.nowMs() + (1000L << Math.min(node.failures, 2));
      }
      node.failures++;
    }
  }

  /** Records the IDs and regions in a node's response, and returns the nodes of its region that are not known yet. */
  synchronized List<Node> onTopology(Node source, Topology topology) {
    source.id = topology.getNode();
    source.region = topology.getRegion();
    List<Node> unknown = new ArrayList<>();
    for (Topology.Node row : topology.getNodesList()) {
      Node listed = advertised(source, row).orElse(source);
      all.stream().filter(node -> node.region == null && node.endpoint.equals(listed.endpoint)).forEach(node -> node.region = listed.region);
      if (row.getRegion().equals(source.region) && all.stream().noneMatch(n -> n.id == row.getId() || n.endpoint.equals(listed.endpoint))) {
        listed.id = row.getId();
        unknown.add(listed);
      }
    }
    return unknown;
  }

  /** Returns a listed node if its address is valid. It inherits TLS, so that an API key that is meant for TLS is never sent in plaintext. */
  static Optional<Node> advertised(Node source, Topology.Node row) {
    return Endpoint.tryParse(row.getEndpoint().replaceFirst("^https?://", ""), source.endpoint.isTls())
        .map(endpoint -> new Node(endpoint, row.getRegion()));
  }

  /** Adds a discovered node, if its address leads to the expected node. Behind a port mapping or a load balancer it may not. */
  synchronized void add(Node node, int respondingId) {
    if (node.id == respondingId && all.stream().noneMatch(other -> other.id == node.id)) {
      all.add(node);
    }
  }
}
