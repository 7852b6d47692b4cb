package meridian.client;

import com.google.protobuf.ByteString;
import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.Objects;
import java.util.UUID;
import meridian.v1.Group;
import meridian.v1.PutQueueRequest;
import meridian.v1.PutQueueResponse;
import meridian.v1.RedriveRequest;
import meridian.v1.RedriveResponse;

/** Configures work queues, and retries their dead letters. {@link Groups} returns a queue's lag and resets it. It is thread-safe. */
public final class Queues {
  static final MethodDescriptor<PutQueueRequest, PutQueueResponse> PUT =
      Rpc.method("QueueService/PutQueue", PutQueueRequest.getDefaultInstance(), PutQueueResponse.getDefaultInstance());
  static final MethodDescriptor<RedriveRequest, RedriveResponse> REDRIVE =
      Rpc.method("QueueService/Redrive", RedriveRequest.getDefaultInstance(), RedriveResponse.getDefaultInstance());

  /**
   * The effect of a redrive.
   *
   * @param redriven number of events that were returned to the queue
   * @param gone number of dead letters whose events are no longer stored
   */
  public record RedriveResult(long redriven, long gone) {}

  private final Cluster cluster;
  private final long timeoutMs;

  Queues(Cluster cluster, long timeoutMs) {
    this.cluster = cluster;
    this.timeoutMs = timeoutMs;
  }

  /** Returns a copy whose methods fail with {@code UNREACHABLE} after this time, including retries. */
  public Queues withTimeout(Duration timeout) {
    return new Queues(cluster, Arguments.timeout("timeout", timeout).toMillis());
  }

  /** Returns a queue's settings, and creates it with these if it is missing. Unlike {@link #put}, it keeps an operator's changes. */
  public QueueSettings ensure(String stream, String queue, QueueSettings settings) {
    long deadlineMs = Cluster.deadlineMs(timeoutMs);
    Groups.checkFilter(cluster, settings.filter, deadlineMs);
    // Both calls go to the same node, because a queue that is missing in one region may exist in another.
    return cluster.onAnyNode(deadlineMs, node -> {
      try {
        Group group = cluster.attempt(node, Groups.GET, Groups.getRequest(cluster, stream, queue), deadlineMs).getGroup();
        if (group.hasQueue()) {
          return QueueSettings.of(group.getQueue(), group.getFilter());
        }
      } catch (MeridianException e) {
        if (!e.is("GROUP_NOT_FOUND")) {
          throw e;
        }
      }
      return settingsOf(cluster.attempt(node, PUT, putRequest(stream, queue, settings), deadlineMs));
    });
  }

  /** Creates a queue or replaces all its settings, and returns the settings in effect. An existing queue keeps its position. */
  public QueueSettings put(String stream, String queue, QueueSettings settings) {
    long deadlineMs = Cluster.deadlineMs(timeoutMs);
    Groups.checkFilter(cluster, settings.filter, deadlineMs);
    return settingsOf(cluster.call(PUT, putRequest(stream, queue, settings), deadlineMs));
  }

  /** Returns all dead letters to the queue, so that they are tried again. */
  public RedriveResult redrive(String stream, String queue) {
    return sendRedrive(stream, queue, 0);
  }

  /** Returns at most this number of dead letters to the queue. */
  public RedriveResult redrive(String stream, String queue, int maxEvents) {
    return sendRedrive(stream, queue, Arguments.between("maxEvents", maxEvents, 1, Integer.MAX_VALUE));
  }

  private RedriveResult sendRedrive(String stream, String queue, int maxEvents) {
    // With the ID, a retry neither exceeds the limit nor loses the count.
    RedriveRequest request = RedriveRequest.newBuilder().setStream(cluster.stream(stream)).setGroup(Objects.requireNonNull(queue, "queue"))
        .setMaxEvents(maxEvents).setCallId(ByteString.copyFromUtf8(UUID.randomUUID().toString())).build();
    RedriveResponse response = cluster.call(REDRIVE, request, Cluster.deadlineMs(timeoutMs));
    return new RedriveResult(response.getRedriven(), response.getGone());
  }

  private PutQueueRequest putRequest(String stream, String queue, QueueSettings settings) {
    PutQueueRequest.Builder request = PutQueueRequest.newBuilder().setStream(cluster.stream(stream)).setGroup(Objects.requireNonNull(queue, "queue"))
        .setSettings(settings.proto);
    return (settings.filter == null ? request : request.setFilter(settings.filter)).build();
  }

  private static QueueSettings settingsOf(PutQueueResponse response) {
    return QueueSettings.of(response.getSettings(), response.getFilter());
  }
}
