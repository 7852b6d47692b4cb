package meridian.client;

import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.Objects;
import meridian.v1.CheckFilterRequest;
import meridian.v1.CheckFilterResponse;
import meridian.v1.GetGroupRequest;
import meridian.v1.GetGroupResponse;
import meridian.v1.GroupLag;
import meridian.v1.ResetGroupRequest;
import meridian.v1.ResetGroupResponse;

/** Inspects and resets consumer groups and work queues. A missing one fails with {@code GROUP_NOT_FOUND}. It is thread-safe. */
public final class Groups {
  static final MethodDescriptor<GetGroupRequest, GetGroupResponse> GET =
      Rpc.method("GroupService/GetGroup", GetGroupRequest.getDefaultInstance(), GetGroupResponse.getDefaultInstance());
  static final MethodDescriptor<ResetGroupRequest, ResetGroupResponse> RESET =
      Rpc.method("GroupService/ResetGroup", ResetGroupRequest.getDefaultInstance(), ResetGroupResponse.getDefaultInstance());
  static final MethodDescriptor<CheckFilterRequest, CheckFilterResponse> CHECK_FILTER =
      Rpc.method("GroupService/CheckFilter", CheckFilterRequest.getDefaultInstance(), CheckFilterResponse.getDefaultInstance());

  /**
   * The events that a group has not processed yet, in all partitions.
   *
   * @param events their number
   * @param bytes their size
   * @param oldest time since the oldest of them was stored, or zero
   */
  public record Lag(long events, long bytes, Duration oldest) {}

  /**
   * The effect of a reset.
   *
   * @param repeated number of events that will be delivered again
   * @param skipped number of events that will not be delivered
   */
  public record ResetResult(long repeated, long skipped) {}

  private final Cluster cluster;
  private final long timeoutMs;

  Groups(Cluster cluster, long timeoutMs) {
    this.cluster = cluster;
    this.timeoutMs = timeoutMs;
  }

  /** Returns a copy whose methods fail with {@code UNREACHABLE} after this time, including retries. */
  public Groups withTimeout(Duration timeout) {
    return new Groups(cluster, Arguments.timeout("timeout", timeout).toMillis());
  }

  public Lag lag(String stream, String group) {
    GroupLag lag = cluster.call(GET, getRequest(cluster, stream, group), Cluster.deadlineMs(timeoutMs)).getGroup().getLag();
    return new Lag(lag.getEvents(), lag.getBytes(), Duration.ofMillis(lag.getOldestMs()));
  }

  /** Moves a group to another position. Fails with {@code GROUP_IN_USE} while it has members. */
  public ResetResult reset(String stream, String group, Start to) {
    ResetGroupRequest request = ResetGroupRequest.newBuilder().setStream(cluster.stream(stream)).setGroup(Objects.requireNonNull(group, "group"))
        .setTo(to.position).build();
    ResetGroupResponse response = cluster.call(RESET, request, Cluster.deadlineMs(timeoutMs));
    return new ResetResult(response.getAgain(), response.getSkipped());
  }

  /** Must precede a request that gives a group or queue a filter, because an old node would ignore that filter. It may be null. */
  static void checkFilter(Cluster cluster, String filter, long deadlineMs) {
    try {
      if (filter != null && !filter.isEmpty()) {
        cluster.call(CHECK_FILTER, CheckFilterRequest.newBuilder().setFilter(filter).build(), deadlineMs);
      }
    } catch (MeridianException e) {
      throw Errors.explainUnimplemented(e, "filters");
    }
  }

  static GetGroupRequest getRequest(Cluster cluster, String stream, String group) {
    return GetGroupRequest.newBuilder().setStream(cluster.stream(stream)).setGroup(Objects.requireNonNull(group, "group")).build();
  }
}
