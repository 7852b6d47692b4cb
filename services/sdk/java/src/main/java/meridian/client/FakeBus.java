package meridian.client;

import io.grpc.ClientInterceptor;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.inprocess.InProcessChannelBuilder;
import io.grpc.inprocess.InProcessServerBuilder;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.function.BiConsumer;
import java.util.function.Function;
import java.util.function.Predicate;
import meridian.v1.CheckFilterResponse;
import meridian.v1.CreateStreamResponse;
import meridian.v1.DeleteStreamResponse;
import meridian.v1.GetSchemaResponse;
import meridian.v1.GetStreamResponse;
import meridian.v1.InitProducerResponse;
import meridian.v1.ListStreamsResponse;
import meridian.v1.LookupSchemaResponse;
import meridian.v1.PublishResponse;
import meridian.v1.PutQueueResponse;
import meridian.v1.SchemaDefinition;
import meridian.v1.SchemaVersion;
import meridian.v1.Stream;
import meridian.v1.StreamRef;
import meridian.v1.SubscribeRequest;
import meridian.v1.SubscribeResponse;
import meridian.v1.SubscribeStart;
import meridian.v1.UpdateStreamResponse;
import meridian.v1.subset.ErrorInfo;
import meridian.v1.subset.RpcStatus;
import meridian.v1.subset.Topology;

/**
 * An in-memory cluster for unit tests. It provides ordinary {@link Client clients}, so the code under test needs no changes.
 *
 * <p>It has one region. The oldest member of a group gets all partitions. A queue honours delivery times, but ignores its own delays.
 * Leases and idempotency keys never expire. Permissions, retention, schema checks and latest-by-key reads are not implemented.
 * Use {@link #trim} to cause a gap.
 */
public final class FakeBus implements AutoCloseable {
  private final Map<String, FakeStream> streams = new TreeMap<>();
  private final List<SchemaDefinition> schemas = new ArrayList<>();
  /** For each open subscription, the action that sends it new batches. */
  private final Map<Object, Runnable> subscriptions = new HashMap<>();
  private final List<Client> clients = new ArrayList<>();
  private final Map<String, ServerServiceDefinition.Builder> services = new HashMap<>();
  private final String name = InProcessServerBuilder.generateName();
  private final Map<String, Predicate<ConsumedEvent>> filters = new HashMap<>(Map.of("", event -> true));
  private final Server server;
  private Duration clockOffset = Duration.ZERO;
  private long lastId;

  /** Creates a cluster without streams. */
  public FakeBus() {
    unary(Cluster.GET_TOPOLOGY, request -> Topology.newBuilder().setNode(1).setRegion("fake").build());
    unary(Streams.CREATE, request -> CreateStreamResponse.newBuilder().setStream(streams.computeIfAbsent(request.getStream().getStream(),
        absent -> new FakeStream(Stream.newBuilder().setId(++lastId).setName(request.getStream()).setSettings(request.getSettings())))
        .info).build());
    unary(Streams.GET, request -> GetStreamResponse.newBuilder().setStream(stream(request.getStream()).info).build());
    unary(Streams.LIST, request -> ListStreamsResponse.newBuilder().addAllStreams(streams.values().stream().map(s -> s.info.build()).toList())
        .build());
    unary(Streams.UPDATE, request -> UpdateStreamResponse.newBuilder()
        .setStream(stream(request.getStream()).update(request.getSettings())).build());
    unary(Streams.DELETE, request -> {
      streams.remove(request.getStream().getStream());
      return DeleteStreamResponse.getDefaultInstance();
    });
    unary(Sender.INIT_PRODUCER, request -> InitProducerResponse.newBuilder().setId(++lastId).build());
    unary(GroupMember.HEARTBEAT, request -> stream(request.getStream()).heartbeat(request));
    unary(GroupMember.COMMIT, request -> stream(request.getStream()).commit(request));
    unary(Groups.GET, request -> stream(request.getStream()).describe(request.getGroup()));
    unary(Groups.RESET, request -> stream(request.getStream()).reset(request));
    unary(QueueWorker.RECEIVE, request -> {
      FakeStream stream = stream(request.getStream());
      FakeQueue queue = stream.queue(request.getGroup());
      return queue.receive(request, stream::isRetained, predicate(queue.filter), Instant.now().plus(clockOffset));
    });
    unary(QueueWorker.SETTLE, request -> stream(request.getStream()).queue(request.getGroup()).settle(request));
    unary(Queues.PUT, request -> {
      FakeQueue queue = stream(request.getStream()).queue(request.getGroup());
      queue.settings = request.getSettings();
      queue.filter = request.hasFilter() ? request.getFilter() : queue.filter;
      return PutQueueResponse.newBuilder().setSettings(queue.settings).setFilter(queue.filter).build();
    });
    unary(Groups.CHECK_FILTER, request -> {
      predicate(request.getFilter());
      return CheckFilterResponse.getDefaultInstance();
    });
    unary(Queues.REDRIVE, request -> {
      FakeStream stream = stream(request.getStream());
      stream.checkExists(request.getGroup());
      return stream.queue(request.getGroup()).redrive(request.getMaxEvents(), stream::isRetained);
    });
    unary(Serde.LOOKUP, request -> {
      if (!schemas.contains(request.getSchema())) {
        schemas.add(request.getSchema());
      }
      return LookupSchemaResponse.newBuilder().setVersion(SchemaVersion.newBuilder().setId(schemas.indexOf(request.getSchema()) + 1)).build();
    });
    unary(Serde.GET, request -> GetSchemaResponse.newBuilder().setSchema(schemas.get(request.getId() - 1)).build());
    serve(Sender.PUBLISH, (call, request) -> {
      call.sendMessage(stream(request.getStream()).publish(request));
      subscriptions.values().forEach(Runnable::run);
    });
    unary(Sender.PUBLISH_ONCE, request -> {
      PublishResponse response = PublishResponse.newBuilder()
          .addAllResults(request.getEventsList().stream().map(stream(request.getStream())::publishOnce).toList()).build();
      subscriptions.values().forEach(Runnable::run);
      return response;
    });
    serve(Subscription.SUBSCRIBE, this::subscribe);
    InProcessServerBuilder builder = InProcessServerBuilder.forName(name);
    services.values().forEach(service -> builder.addService(service.build()));
    try {
      server = builder.build().start();
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  /** Returns a new client, which is closed with the bus. */
  public Client client() {
    return client(Map.of(), null, 5000);
  }

  Client client(Map<String, String> credentials, Callable<String> tokenSource, long retryTimeoutMs, ClientInterceptor... interceptors) {
    Settings settings = new Settings(Map.of(new Endpoint("fake", 0, false), "fake"), "", "", credentials);
    return client(settings, tokenSource, retryTimeoutMs, interceptors);
  }

  Client client(Settings settings, Callable<String> tokenSource, long retryTimeoutMs, ClientInterceptor... interceptors) {
    Client client = new Client(new Cluster(settings, tokenSource, retryTimeoutMs,
        endpoint -> InProcessChannelBuilder.forName(name).overrideAuthority(endpoint.host()).intercept(interceptors)), Cluster.NO_DEADLINE);
    synchronized (this) {
      clients.add(client);
    }
    return client;
  }

  /** Creates a stream, and returns this bus. */
  public FakeBus withStream(String stream, int partitions) {
    try (Client client = client()) {
      client.streams().create(stream, partitions);
    }
    return this;
  }

  /**
   * Gives a filter expression its meaning, and returns this bus. The bus does not evaluate CEL, and rejects all other expressions. If the
   * predicate throws, the event counts as one on which the filter cannot be evaluated.
   */
  public synchronized FakeBus withFilter(String expression, Predicate<ConsumedEvent> matches) {
    filters.put(expression, matches);
    return this;
  }

  /** Moves the clock that queues compare with delivery times forward. */
  public synchronized void advanceTime(Duration step) {
    clockOffset = clockOffset.plus(Arguments.between("step", step, Duration.ZERO, Duration.ofDays(3650)));
  }

  /** Returns the events that a stream has stored, including trimmed ones, in the order of their arrival. */
  public synchronized List<ConsumedEvent> events(String stream) {
    return List.copyOf(stream(StreamRef.newBuilder().setStream(stream).build()).events);
  }

  /** Returns the events that a queue has rejected or given up on. */
  public synchronized List<ConsumedEvent> deadLetters(String stream, String queue) {
    return stream(StreamRef.newBuilder().setStream(stream).build()).queue(queue).deadLetters();
  }

  /** Deletes the events that a stream has stored so far, as retention would. A consumer that resumes before them gets a gap. */
  public synchronized void trim(String stream) {
    stream(StreamRef.newBuilder().setStream(stream).build()).trim();
  }

  @Override
  public void close() {
    List<Client> open;
    synchronized (this) {
      open = List.copyOf(clients);
    }
    try {
      open.forEach(Client::close);
    } finally {
      server.shutdownNow();
    }
  }

  FakeStream stream(StreamRef ref) {
    if (!streams.containsKey(ref.getStream())) {
      throw new MeridianException(Status.Code.NOT_FOUND, "STREAM_NOT_FOUND", "stream " + ref.getStream() + " does not exist; create it first");
    }
    return streams.get(ref.getStream());
  }

  private Predicate<ConsumedEvent> predicate(String filter) {
    if (!filters.containsKey(filter)) {
      throw new MeridianException(Status.Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", "the fake bus cannot evaluate the filter " + filter
          + "; call withFilter with it first");
    }
    return filters.get(filter);
  }

  static Metadata trailers(String reason) {
    Metadata trailers = new Metadata();
    trailers.put(Errors.STATUS_DETAILS, RpcStatus.newBuilder().addDetails(RpcStatus.Detail.newBuilder().setTypeUrl(Errors.ERROR_INFO)
        .setValue(ErrorInfo.newBuilder().setDomain("meridian").setReason(reason).build().toByteString())).build().toByteArray());
    return trailers;
  }

  private void subscribe(ServerCall<SubscribeRequest, SubscribeResponse> call, SubscribeRequest request) {
    if (!request.hasCredit()) {
      SubscribeStart start = request.hasStart() ? request.getStart() : request.getFilteredStart();
      subscriptions.put(call, stream(start.getStream()).subscribe(start, predicate(start.getFilter()), call::sendMessage));
      subscriptions.get(call).run();
    }
  }

  private <Q, R> void unary(MethodDescriptor<Q, R> method, Function<Q, R> handler) {
    serve(method, (call, request) -> {
      call.sendMessage(handler.apply(request));
      call.close(Status.OK, new Metadata());
    });
  }

  private <Q, R> void serve(MethodDescriptor<Q, R> method, BiConsumer<ServerCall<Q, R>, Q> handler) {
    services.computeIfAbsent(method.getServiceName(), ServerServiceDefinition::builder).addMethod(method, (call, headers) -> {
      call.sendHeaders(new Metadata());
      call.request(Integer.MAX_VALUE);
      return new ServerCall.Listener<Q>() {
        @Override
        public void onMessage(Q request) {
          synchronized (FakeBus.this) {
            try {
              handler.accept(call, request);
            } catch (MeridianException e) {
              call.close(e.code.toStatus().withDescription(e.description), trailers(e.reason()));
            }
          }
        }

        @Override
        public void onCancel() {
          synchronized (FakeBus.this) {
            subscriptions.remove(call);
          }
        }
      };
    });
  }
}
