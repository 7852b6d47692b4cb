package meridian.client;

import com.google.protobuf.ByteString;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import meridian.client.IdempotentQueue.Entry;
import meridian.client.IdempotentQueue.Outcome;
import meridian.client.Nodes.Node;
import meridian.client.PublishState.Attempt;
import meridian.v1.GetStreamRequest;
import meridian.v1.InitProducerRequest;
import meridian.v1.InitProducerResponse;
import meridian.v1.PublishBatchesRequest;
import meridian.v1.PublishBatchesResponse;
import meridian.v1.PublishOnceRequest;
import meridian.v1.PublishResponse;
import meridian.v1.Stream;
import meridian.v1.StreamRegion;
import meridian.v1.subset.Topology;

/** A publisher's thread. It compresses and sends batches, reconnects, and fails over to another region. An interrupt stops it. */
final class Sender implements Runnable {
  static final MethodDescriptor<PublishBatchesRequest, PublishBatchesResponse> PUBLISH =
      Rpc.method("EventService/PublishBatches", PublishBatchesRequest.getDefaultInstance(), PublishBatchesResponse.getDefaultInstance());
  static final MethodDescriptor<PublishOnceRequest, PublishResponse> PUBLISH_ONCE =
      Rpc.method("EventService/PublishOnce", PublishOnceRequest.getDefaultInstance(), PublishResponse.getDefaultInstance());
  static final MethodDescriptor<InitProducerRequest, InitProducerResponse> INIT_PRODUCER =
      Rpc.method("EventService/InitProducer", InitProducerRequest.getDefaultInstance(), InitProducerResponse.getDefaultInstance());
  /** Time without a response from the region before the publisher fails over. */
  private static final long FAILOVER_MS = 10_000;
  /** The same, if no event can fail or be duplicated. */
  private static final long LOSSLESS_FAILOVER_MS = 2000;
  private static final long TICK_MS = 1000;
  /** Exceeds the 30 s for which a node may wait for other regions. */
  private static final long PUBLISH_ONCE_TIMEOUT_MS = 40_000;

  /** The settings of a publisher. {@code template} has the fields that are the same in every request. */
  record Options(PublishBatchesRequest template, Compression compression, long timeoutMs, boolean repeatElsewhere, Stream initialStream) {}

  final Signal wakeup = new Signal();
  private final Cluster cluster;
  private final PublishState state;
  private final Options options;
  private final Retry retry = new Retry();
  /** The region of the first node that responded, until a failover. */
  private String region;

  Sender(Cluster cluster, PublishState state, Options options) {
    this.cluster = cluster;
    this.state = state;
    this.options = options;
  }

  @Override
  public void run() {
    try {
      while (true) {
        if (state.pending() == 0) {
          retry.reset();
          wakeup.await(Long.MAX_VALUE);
          continue;
        }
        try {
          Node node = cluster.nodes.pick(region);
          region = region == null ? cluster.regionOf(node) : region;
          if (cluster.regionOf(node).equals(region)) {
            if (options.initialStream().hasShards() || !options.initialStream().getRegionsList().isEmpty()) {
              checkRegion(node, List.of(StreamRegion.State.STATE_ACTIVE, StreamRegion.State.STATE_DRAINING));
            }
            sendTo(node);
          }
        } catch (MeridianException e) {
          onDisconnected(e);
        }
      }
    } catch (Throwable e) {
      MeridianException cause = Thread.interrupted() ? new MeridianException(Code.CANCELLED, MeridianException.CLOSED,
          "the publisher was closed before the event was acknowledged" + state.lastErrorNote()) : Errors.unexpected(e);
      state.rejectNewEvents(cause);
      state.failPending(cause);
    }
  }

  /** Publishes through one node, until the connection fails. */
  private void sendTo(Node node) {
    Connection connection = cluster.connect(node);
    var call = connection.stream(PUBLISH, wakeup);
    try {
      while (true) {
        for (PublishBatchesResponse response = call.poll(); response != null; response = call.poll()) {
          retry.reset();
          state.onResponse(response);
        }
        MeridianException reason = state.checkProgress(options.timeoutMs()) ? Errors.unreachable(node.endpoint + " made no progress")
            : state.reasonToReconnect();
        if (reason == null && isCutOffFromHome()) {
          reason = Errors.unreachable(node.endpoint + " keeps rejecting batches" + state.lastErrorNote());
        }
        if (reason != null) {
          cluster.nodes.onFailure(node, reason);
          throw reason;
        }
        // A call that can send copies the request at once, so a batch's buffer can be reused after its acknowledgement.
        boolean canSend = call.canSend();
        Attempt attempt = canSend ? state.next() : null;
        List<Entry> idempotent = canSend && attempt == null ? state.startPublishOnce() : List.of();
        if (!idempotent.isEmpty()) {
          publishOnce(node, connection, idempotent);
        } else if (attempt == null) {
          wakeup.await(canSend ? Math.min(state.delayMs(), TICK_MS) : TICK_MS);
        } else if (attempt.batch() == null) {
          InitProducerResponse producer = cluster.attempt(node, INIT_PRODUCER, InitProducerRequest.newBuilder().setTenant(cluster.tenant).build());
          state.onSession(producer.getId(), producer.getEpoch());
        } else {
          call.send(requestOf(attempt));
        }
      }
    } finally {
      call.cancel();
      connection.close();
    }
  }

  private PublishBatchesRequest requestOf(Attempt attempt) {
    PublishBatchesRequest.Builder request = options.template().toBuilder().setRequestId(attempt.id()).setStreamId(attempt.streamId())
        .setAbandonTerm(attempt.abandonTerm()).setPartition(attempt.partition()).setPartitions(attempt.partitions());
    ByteString batch = attempt.batch().writer.encode(options.compression(), attempt.session().id(), attempt.session().epoch(),
        attempt.batch().sequence);
    return (attempt.batch().hasDeliveryTimes ? request.setBatchWithDeliveryTimes(batch) : request.setBatch(batch)).build();
  }

  /** Makes one PublishOnce call. Throws if events remain that need a backoff, another node or another region. */
  private void publishOnce(Node node, Connection connection, List<Entry> events) {
    PublishBatchesRequest template = options.template();
    PublishOnceRequest.Builder request = PublishOnceRequest.newBuilder().setStream(template.getStream()).setStreamId(state.streamId())
        .setDeadlineMs(template.getDeadlineMs()).addAllEvents(events.stream().map(Entry::toProto).toList());
    if (template.hasDurability()) {
      request.setDurability(template.getDurability());
    }
    var call = connection.unary(PUBLISH_ONCE, request.build(), PUBLISH_ONCE_TIMEOUT_MS, wakeup);
    try {
      for (; !call.done.isDone(); wakeup.await(TICK_MS)) {
        if (state.checkProgress(options.timeoutMs())) {
          throw Errors.unreachable(node.endpoint + " made no progress");
        }
      }
    } finally {
      call.cancel();
    }
    MeridianException error = state.endPublishOnce(outcomesOf(call, events.size()));
    if (error == null) {
      retry.reset();
      return;
    }
    // As with a rejected batch, a region that responds and has a quorum is not lost.
    if (!error.isLocal() && !error.is("NOT_READY")) {
      retry.restartClock(Time.nowMs());
    }
    if (call.hasResponse && error.isRetryable()) {
      cluster.nodes.onFailure(node, error);
    }
    throw error;
  }

  /** If the call has failed as a whole, its error is the outcome of all events. */
  private static List<Outcome> outcomesOf(Connection.Call<PublishOnceRequest, PublishResponse> call, int events) {
    try {
      PublishResponse response = call.poll();
      if (response.getResultsCount() != events) {
        throw Errors.protocol("the response has " + response.getResultsCount() + " results for " + events + " events");
      }
      return response.getResultsList().stream().map(Outcome::of).toList();
    } catch (MeridianException e) {
      return Collections.nCopies(events, new Outcome(null, Errors.explainUnimplemented(e, "idempotency keys")));
    }
  }

  private void onDisconnected(MeridianException error) {
    if (error.is(MeridianException.INTERRUPTED) || error.is(MeridianException.CLOSED)) {
      throw error;
    }
    state.onDisconnected(error);
    long resumeAtMs = Time.nowMs() + retry.onFailure(error, Time.nowMs());
    // Waiting for a token is not an outage of the region.
    long outageMs = error.isRetryable() && !error.is("UNAUTHENTICATED") ? retry.failingMs() : 0;
    boolean isLost = Errors.excludesRegion(error) || outageMs >= FAILOVER_MS;
    boolean leavesEarly = outageMs >= LOSSLESS_FAILOVER_MS && !error.is("QUOTA_EXCEEDED")
        && deduplicatesAcrossRegions(options.initialStream());
    if (region != null && (isLost || leavesEarly || isCutOffFromHome())) {
      state.resetUnavailability();
      if (cluster.nodes.all().stream().anyMatch(node -> switchTo(node, error, isLost))) {
        retry.reset();
        return;
      }
    }
    if (!error.isRetryable()) {
      state.failPending(error);
    }
    while (!state.checkProgress(options.timeoutMs()) && Time.nowMs() < resumeAtMs) {
      wakeup.await(Math.min(resumeAtMs - Time.nowMs(), TICK_MS));
    }
  }

  /** Whether the stream has its tenant's home, which recognises a retried batch from any region. */
  private static boolean deduplicatesAcrossRegions(Stream stream) {
    return stream.getHome().getFailsOverWithTenant();
  }

  private boolean mayHaveHome() {
    return options.initialStream().hasHome() || options.initialStream().getId() != state.streamId();
  }

  private boolean isCutOffFromHome() {
    return state.unavailableMs() >= FAILOVER_MS && mayHaveHome();
  }

  private Stream fetchStream(Node node) {
    return cluster.attempt(node, Streams.GET, GetStreamRequest.newBuilder().setStream(options.template().getStream()).build()).getStream();
  }

  /**
   * Makes the node's region the publisher's, if it is another one that is reachable and accepts the stream's events. Unless the current
   * region is lost, it switches only if no event can fail or be duplicated.
   */
  private boolean switchTo(Node node, MeridianException cause, boolean isLost) {
    try {
      Topology topology = region.equals(node.region) ? null : cluster.topology(node);
      if (topology == null || region.equals(node.region) || topology.getRegionsList().stream()
          .anyMatch(row -> row.getName().equals(node.region) && row.getState() == Topology.Region.State.STATE_DRAINING)) {
        return false;
      }
      checkRegion(node, List.of(StreamRegion.State.STATE_ACTIVE));
      Stream stream = mayHaveHome() ? fetchStream(node) : options.initialStream();
      if (!deduplicatesAcrossRegions(stream)) {
        if (!isLost) {
          return false;
        }
        state.failOver(cause, options.repeatElsewhere());
      }
      region = node.region;
      return true;
    } catch (MeridianException e) {
      return false;
    }
  }

  /** Keeps the events of a restricted stream from being sent to a region that must not see them. */
  private void checkRegion(Node node, List<StreamRegion.State> states) {
    List<StreamRegion> rows = fetchStream(node).getRegionsList();
    String allowed = String.join(",", rows.stream().filter(row -> row.getState() == states.getFirst()).map(StreamRegion::getName).toList());
    if (!allowed.isEmpty() && rows.stream().noneMatch(row -> row.getName().equals(node.region) && states.contains(row.getState()))) {
      throw new MeridianException(Code.FAILED_PRECONDITION, "PLACEMENT_REFUSED", "stream " + options.template().getStream().getStream()
          + " is not stored in region " + node.region + "; add an endpoint in one of its regions: " + allowed,
          Map.of("allowed_regions", allowed), Duration.ZERO, null);
    }
  }
}
