package meridian.client;

import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import meridian.client.GroupState.Assignment;
import meridian.client.Nodes.Node;
import meridian.v1.CommitRequest;
import meridian.v1.CommitResponse;
import meridian.v1.GroupScope;
import meridian.v1.GroupSummary;
import meridian.v1.HeartbeatRequest;
import meridian.v1.HeartbeatResponse;
import meridian.v1.ListGroupsRequest;
import meridian.v1.ListGroupsResponse;
import meridian.v1.subset.Topology;

/**
 * Sends a group member's heartbeats and commits. A member of a regional group stays in its region, because anywhere else it would join a
 * separate group and reprocess the stream.
 */
final class GroupMember {
  static final MethodDescriptor<HeartbeatRequest, HeartbeatResponse> HEARTBEAT =
      Rpc.method("GroupService/Heartbeat", HeartbeatRequest.getDefaultInstance(), HeartbeatResponse.getDefaultInstance());
  static final MethodDescriptor<CommitRequest, CommitResponse> COMMIT =
      Rpc.method("GroupService/Commit", CommitRequest.getDefaultInstance(), CommitResponse.getDefaultInstance());
  private static final MethodDescriptor<ListGroupsRequest, ListGroupsResponse> LIST =
      Rpc.method("GroupService/ListGroups", ListGroupsRequest.getDefaultInstance(), ListGroupsResponse.getDefaultInstance());

  final GroupState state;
  final long retryTimeoutMs;
  /** Completes when the heartbeats end, with their error. */
  final CompletableFuture<MeridianException> ended = new CompletableFuture<>();
  private final Cluster cluster;
  private final HeartbeatRequest template;
  private final Signal wakeup = new Signal();
  private final Thread thread = Time.daemon("heartbeat").newThread(this::sendHeartbeats);
  /** The region that last answered a heartbeat. */
  private volatile String home;
  /** The region that the last rejection named. */
  private volatile String redirect;

  GroupMember(Cluster cluster, HeartbeatRequest template, long maxHandlingMs, long retryTimeoutMs, Runnable onChange) {
    this.cluster = cluster;
    this.template = template;
    this.retryTimeoutMs = retryTimeoutMs;
    this.state = new GroupState(template.getSessionTimeoutMs(), maxHandlingMs, () -> {
      wakeup.run();
      onChange.run();
    });
    ended.thenRun(onChange);
  }

  /** Sends the first heartbeat, which reports a wrong name or a missing permission, and starts the thread for the others. */
  void join() {
    Groups.checkFilter(cluster, template.getFilter(), Cluster.NO_DEADLINE);
    cluster.retry(this::heartbeat);
    thread.start();
  }

  private void sendHeartbeats() {
    Retry retry = new Retry();
    try {
      while (true) {
        try {
          // Pause if the node does not long-poll, to avoid a busy loop.
          wakeup.await(heartbeat() ? 0 : 100);
          retry.reset();
        } catch (MeridianException e) {
          long delayMs = retry.onFailure(e, Time.nowMs());
          // A member retries until its session expires, because a deleted stream may be recreated.
          boolean mayRecover = retry.failingMs() < state.sessionMs && (e.is("STREAM_NOT_FOUND") || e.is("STREAM_RECREATED"));
          if (!e.isRetryable() && !mayRecover || retry.failingMs() >= retryTimeoutMs) {
            throw e.isRetryable() ? retry.timeout(e) : e;
          }
          wakeup.await(Math.min(delayMs, state.sessionMs / 3));
        }
      }
    } catch (Throwable e) {
      ended.complete(Errors.unexpected(e));
    }
  }

  /** Sends one heartbeat, and abandons it if the partitions change. Returns false if it neither waited nor changed anything. */
  private boolean heartbeat() {
    Node node = pick();
    HeartbeatRequest.Builder request = template.toBuilder();
    long sentMs = Time.nowMs();
    long timeoutMs = Math.min(state.sessionMs / 3, 10_000);
    int version;
    synchronized (state) {
      state.advance(sentMs);
      if (state.isStuck) {
        return false;
      }
      version = state.version;
      request.setGeneration(state.generation).addAllHolds(GroupState.holds(state.held.values()))
          .addAllUncommittedPartitions(state.uncommittedPartitions(false)).setReceivedHlc(state.receivedHlc);
      // Skip the long poll if the session must be renewed quickly.
      boolean isUrgent = state.renewedMs == 0 || sentMs - state.renewedMs > state.sessionMs / 2;
      request.setWaitMs(isUrgent ? 0 : Math.min(state.sessionMs / 4, 20_000));
      timeoutMs = state.renewedMs == 0 ? Math.max(timeoutMs, 5000) : timeoutMs + request.getWaitMs();
    }
    var call = cluster.unary(node, HEARTBEAT, request.build(), timeoutMs, wakeup);
    try {
      for (HeartbeatResponse response = call.poll(); ; response = call.poll()) {
        synchronized (state) {
          if (response != null) {
            home = node.region;
            state.onHeartbeat(response, sentMs, version, Time.nowMs());
            return request.getWaitMs() == 0 || response.getGeneration() != request.getGeneration() || Time.nowMs() - sentMs >= 100;
          }
          if (state.version != version) {
            return true;
          }
        }
        wakeup.await(Long.MAX_VALUE);
      }
    } catch (MeridianException e) {
      redirect = e.details().get("region");
      throw e;
    } finally {
      call.cancel();
    }
  }

  /** Commits the processed events, and returns the partitions that were lost before that. Commits never move a position backwards. */
  List<Integer> commit() {
    CommitRequest.Builder request = CommitRequest.newBuilder().setStream(template.getStream()).setGroup(template.getGroup());
    Cursor cursor;
    List<Assignment> due;
    synchronized (state) {
      state.advance(Time.nowMs());
      cursor = new Cursor(state.streamId, new HashMap<>());
      due = state.uncommitted(cursor);
      request.addAllHolds(GroupState.holds(due.stream().filter(state::isHeld).toList()));
    }
    request.setMember(template.getMember()).setCursor(cursor.encode());
    List<Integer> rejected = cursor.offsets.isEmpty() ? List.of() : call(COMMIT, request.build()).getLostList();
    synchronized (state) {
      List<Assignment> lost = due.stream().filter(each -> rejected.contains(each.partition())
          || request.getHoldsList().stream().noneMatch(hold -> hold.getPartition() == each.partition())).toList();
      due.stream().filter(each -> !lost.contains(each)).forEach(each -> each.lanes.forEach(
          (lane, progress) -> progress.committed = Math.max(progress.committed, cursor.offsets.getOrDefault(lane, 0L))));
      cursor.offsets.keySet().removeIf(lane -> rejected.contains(lane.partition()));
      cursor.offsets.forEach(state::onCommitted);
      if (!rejected.isEmpty()) {
        state.release(lost);
      }
      return lost.stream().map(Assignment::partition).toList();
    }
  }

  /** Stops the heartbeats. A static member only renews its session, which gives the restarted process the full timeout to rejoin. */
  void leave() {
    boolean hasFailed = ended.isDone();
    thread.interrupt();
    ended.join();
    HeartbeatRequest.Builder request = template.toBuilder().setLeaves(template.getInstance().isEmpty());
    synchronized (state) {
      request.setGeneration(state.generation).addAllHolds(request.getLeaves() ? List.of() : GroupState.holds(state.held.values()))
          .addAllUncommittedPartitions(state.uncommittedPartitions(true)).setReceivedHlc(state.receivedHlc);
    }
    if (!hasFailed) {
      call(HEARTBEAT, request.build());
    }
  }

  /** Retries for at most the session timeout, after which the call is pointless. */
  private <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
    return cluster.retry(Math.min(state.sessionMs, Cluster.ATTEMPT_TIMEOUT_MS), Cluster.NO_DEADLINE, () -> cluster.attempt(pick(), method, request));
  }

  /** Returns a node that this member may use, or throws a retryable error. */
  private Node pick() {
    Node node = cluster.nodes.pick(redirect);
    redirect = null;
    String region = cluster.regionOf(node);
    String joined = home;
    if (template.getScope() == GroupScope.GROUP_SCOPE_GLOBAL || region.equals(joined == null ? cluster.nodes.first.region : joined)) {
      return node;
    }
    GroupSummary group = find(node, "");
    if (group != null && group.getScope() == GroupScope.GROUP_SCOPE_GLOBAL) {
      return node;
    }
    if (joined != null) {
      throw belongsTo(joined);
    }
    // The member is starting while its first endpoint is down. If the group exists here, only that endpoint's region takes precedence.
    boolean existsHere = group != null;
    for (Topology.Region other : cluster.topology(node).getRegionsList()) {
      boolean isCandidate = existsHere ? other.getName().equals(cluster.nodes.first.region) : cluster.nodes.mayReach(other.getName());
      group = other.getName().equals(region) || !isCandidate ? null : find(node, other.getName());
      if (group != null && group.getScope() != GroupScope.GROUP_SCOPE_GLOBAL) {
        throw belongsTo(other.getName());
      }
    }
    return node;
  }

  /** Returns the group of a region, or null. The node answers from its mirrors, so that region may be down. */
  private GroupSummary find(Node node, String region) {
    ListGroupsRequest.Builder request = ListGroupsRequest.newBuilder().setStream(template.getStream()).setGroup(template.getGroup());
    return cluster.attempt(node, LIST, request.setRegion(region).build()).getGroupsList().stream().findFirst().orElse(null);
  }

  private MeridianException belongsTo(String region) {
    redirect = region;
    return new MeridianException(Code.UNAVAILABLE, "NOT_LEADER", "group " + template.getGroup() + " belongs to region " + region
        + "; to enable failover, run `meridian group update --scope global`", Map.of("region", region), Duration.ZERO, null);
  }
}
