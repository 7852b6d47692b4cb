package meridian.client;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import meridian.client.Nodes.Node;
import meridian.v1.subset.Topology;

/**
 * Finds a node in the client's zone for its subscriptions. The node is always dialled at its advertised address, because a configured
 * endpoint may be a load balancer. It is not in the node list, so it affects neither other calls nor failover.
 */
final class ZoneLocator {
  /** How long subscriptions wait for the first lookup before they start on another node. */
  private static final long FIRST_LOOKUP_WAIT_MS = 1000;

  /** Time until the next lookup, after a lookup has found nothing or the node has failed. */
  volatile long lookupIntervalMs = 10_000;
  private final Cluster cluster;
  /** Empty if the client has no zone. */
  private final String zone;
  private Node node;
  private long nextLookupMs = Long.MIN_VALUE;
  private long waitUntilMs = Long.MIN_VALUE;

  ZoneLocator(Cluster cluster, String zone) {
    this.cluster = cluster;
    this.zone = zone;
  }

  /** Returns the node if one is known. Otherwise returns null, and starts a lookup in the background if one is due. */
  synchronized Node node() {
    if (node == null && !zone.isEmpty() && Time.nowMs() >= nextLookupMs) {
      boolean isFirst = nextLookupMs == Long.MIN_VALUE;
      waitUntilMs = isFirst ? Time.nowMs() + FIRST_LOOKUP_WAIT_MS : Long.MIN_VALUE;
      nextLookupMs = Long.MAX_VALUE;
      Time.daemon("zone").newThread(() -> onLookup(findNode(), isFirst)).start();
    }
    return node;
  }

  synchronized boolean awaitsFirstLookup() {
    return node() == null && Time.nowMs() < waitUntilMs;
  }

  synchronized void onFailure(Node failed, MeridianException error) {
    if (node != null && failed == node && !error.is("UNAUTHENTICATED")) {
      node = null;
      nextLookupMs = Time.nowMs() + lookupIntervalMs;
    }
  }

  private synchronized void onLookup(Node found, boolean isFirst) {
    node = found;
    waitUntilMs = Long.MIN_VALUE;
    nextLookupMs = Time.nowMs() + lookupIntervalMs;
    if (found == null && isFirst && !cluster.isClosed()) {
      Errors.LOG.log(Level.WARNING, "no node in zone " + zone + " is reachable; reading from any zone until one is");
    }
  }

  private Node findNode() {
    try {
      Topology topology = cluster.onAnyNode(Cluster.NO_DEADLINE, cluster::topology);
      List<Topology.Node> rows = new ArrayList<>(topology.getNodesList());
      rows.removeIf(row -> !row.getRegion().equals(topology.getRegion()) || !row.getZone().equals(zone));
      rows.removeIf(row -> row.getDraining() || row.hasLive() && !row.getLive());
      // Spread the zone's clients over its nodes.
      Collections.shuffle(rows);
      for (Topology.Node row : rows) {
        Node candidate = Nodes.advertised(cluster.nodes.pick(null), row).orElse(null);
        if (candidate != null && cluster.probe(candidate, topology.getClusterUuid()) == row.getId()) {
          return candidate;
        }
      }
    } catch (MeridianException e) {
      Errors.LOG.log(Level.DEBUG, "failed to find a node in zone " + zone, e);
    }
    return null;
  }
}
