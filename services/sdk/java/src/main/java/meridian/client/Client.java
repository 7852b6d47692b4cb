package meridian.client;

import io.grpc.MethodDescriptor;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import meridian.v1.AwaitDurableRequest;
import meridian.v1.AwaitDurableResponse;
import meridian.v1.Position;
import meridian.v1.subset.SetSurvivalRequest;
import meridian.v1.subset.SetSurvivalResponse;

/**
 * A connection to a Meridian cluster, which fails over between nodes and regions. It is thread-safe, and one is enough for an application.
 *
 * <pre>{@code
 * try (Client client = Client.connect()) {
 *   Publisher publisher = client.publisher("orders").build();
 *   Ack ack = publisher.send(Event.of("order-17", "paid")).join();
 * }
 * }</pre>
 */
public final class Client implements AutoCloseable {
  final Cluster cluster;
  /** The open publishers, consumers and workers, and how to close each. */
  private final Map<Object, Runnable> children = new ConcurrentHashMap<>();

  Client(Cluster cluster, long deadlineMs) {
    this.cluster = cluster;
    try {
      cluster.start(deadlineMs);
    } catch (RuntimeException e) {
      cluster.close();
      throw e;
    }
  }

  /** Connects to the cluster that the {@code MERIDIAN_*} environment variables or the CLI's current context specify. */
  public static Client connect() {
    return builder().connect();
  }

  public static Builder builder() {
    return new Builder();
  }

  public Publisher.Builder publisher(String stream) {
    return new Publisher.Builder(this, cluster.stream(stream));
  }

  /** Configures a consumer that reads all partitions, and leaves storing its position to the application. */
  public StreamConsumer.Builder consumer(String stream) {
    return new StreamConsumer.Builder(this, cluster.stream(stream));
  }

  /** Configures a member of a consumer group. The members share the stream's partitions, and the cluster stores their positions. */
  public GroupConsumer.Builder group(String stream, String group) {
    return new GroupConsumer.Builder(this, cluster.stream(stream), Objects.requireNonNull(group, "the group's name is null"));
  }

  /** Configures a worker of a work queue, which leases and retries individual events. */
  public QueueWorker.Builder worker(String stream, String queue) {
    return new QueueWorker.Builder(this, cluster.stream(stream), Objects.requireNonNull(queue, "the queue's name is null"));
  }

  public Streams streams() {
    return new Streams(cluster, 0);
  }

  public Groups groups() {
    return new Groups(cluster, 0);
  }

  public Queues queues() {
    return new Queues(cluster, 0);
  }

  /** Sets which failure the tenant's acknowledged writes survive, and waits until that is in force. Returns false if nothing changed. */
  public boolean setSurvival(Survival survival) {
    MethodDescriptor<SetSurvivalRequest, SetSurvivalResponse> method =
        Rpc.method("AccessService/SetSurvival", SetSurvivalRequest.getDefaultInstance(), SetSurvivalResponse.getDefaultInstance());
    return cluster.call(method, survival.toRequest(cluster.tenant)).getChanged();
  }

  /** Returns a serializer and deserializer for the values of a stream, which uses the registry's subject {@code STREAM-value}. */
  public <T> Serde<T> serde(String stream, Schema<T> schema) {
    return new Serde<>(cluster, cluster.stream(stream).getStream() + "-value", Objects.requireNonNull(schema, "schema"));
  }

  /** Waits up to 20 s until this number of regions store an event. Check {@link Ack#missingRegions()}, and call it again to wait longer. */
  public Ack awaitDurable(String stream, Ack ack, int regions) {
    MethodDescriptor<AwaitDurableRequest, AwaitDurableResponse> method =
        Rpc.method("EventService/AwaitDurable", AwaitDurableRequest.getDefaultInstance(), AwaitDurableResponse.getDefaultInstance());
    AwaitDurableRequest request = AwaitDurableRequest.newBuilder().setStream(cluster.stream(stream)).setRegions(regions).setDeadlineMs(20_000)
        .setPosition(Position.newBuilder().setLane(ack.lane().toProto()).setOffset(ack.offset())).build();
    Position position = cluster.call(method, request).getPosition();
    return Ack.of(ack.lane(), ack.offset(), position, ack.duplicate());
  }

  void register(Object child, Runnable close) {
    if (cluster.isClosed()) {
      throw Errors.closed("client");
    }
    children.put(child, close);
  }

  void unregister(Object child) {
    children.remove(child);
  }

  /** Closes the client's consumers and workers, then its publishers, and then its connections. Throws the first of their errors. */
  @Override
  public void close() {
    RuntimeException failure = null;
    for (var child : children.entrySet().stream().sorted(Comparator.comparing(entry -> entry.getKey() instanceof Publisher)).toList()) {
      try {
        child.getValue().run();
      } catch (RuntimeException e) {
        if (failure == null) {
          failure = e;
        } else {
          failure.addSuppressed(e);
        }
      }
    }
    cluster.close();
    if (failure != null) {
      throw failure;
    }
  }

  /** The settings of a client. They take precedence over the environment, which takes precedence over the CLI's current context. */
  public static final class Builder {
    private final Map<String, String> settings = new HashMap<>();
    private Callable<String> tokenSource;
    private long retryTimeoutMs = 30_000;
    private long connectTimeoutMs;

    private Builder() {}

    /** Sets nodes as {@code https://HOST:PORT}, nearest region first. The client discovers the other nodes of their regions. */
    public Builder endpoints(String... urls) {
      return set("endpoints", String.join(",", List.of(urls)));
    }

    /** Reads the endpoints and credentials from a cluster.json, as written by {@code meridian dev}. */
    public Builder clusterFile(Path path) {
      return set("cluster", path);
    }

    /** Uses a context that was created with {@code meridian context create}. */
    public Builder context(String name) {
      return set("context", name);
    }

    /** Uses only one region of the cluster file. */
    public Builder region(String name) {
      return set("region", name);
    }

    /** Makes consumers read from a node in this availability zone, or from any node while none is reachable. The default is MERIDIAN_ZONE. */
    public Builder zone(String name) {
      return set("zone", name);
    }

    /** Sets the tenant that owns the streams. The default is the tenant in which the principal has grants. */
    public Builder tenant(String name) {
      return set("tenant", name);
    }

    /** Authenticates with an API key or a JWT access token. */
    public Builder apiKey(String key) {
      return set("api_key", key);
    }

    /** Reads an API key or a JWT access token from a file, and reloads it when it changes. */
    public Builder apiKeyFile(Path path) {
      return set("api_key_file", path);
    }

    /**
     * Authenticates with JWT access tokens from a callback. The client calls it on a background thread: on connecting, when two thirds of
     * the token's remaining lifetime have passed, and after a node has rejected the token. Failures are retried. The callback needs its own
     * timeout, and is interrupted when the client is closed.
     */
    public Builder tokenSource(Callable<String> source) {
      tokenSource = Objects.requireNonNull(source, "the token source is null");
      return set(Settings.TOKEN_SOURCE, true);
    }

    /** Trusts the CA certificate in a PEM file, instead of the JVM's trust store. */
    public Builder caFile(Path path) {
      return set("tls_ca", path);
    }

    /** Authenticates with a certificate and its PKCS #8 private key, in PEM files. */
    public Builder clientCertificate(Path certificate, Path privateKey) {
      return set("tls_cert", certificate).set("tls_key", privateKey);
    }

    /** Sets how long connecting and single calls, such as creating a stream, are retried. The default is 30 s. */
    public Builder retryTimeout(Duration timeout) {
      retryTimeoutMs = Arguments.timeout("retryTimeout", timeout).toMillis();
      return this;
    }

    /** Limits the total time of {@link #connect()}, even if a node hangs. By default, it retries for {@link #retryTimeout}. */
    public Builder connectTimeout(Duration timeout) {
      connectTimeoutMs = Arguments.timeout("connectTimeout", timeout).toMillis();
      return this;
    }

    /** Connects and authenticates, so it fails early on a wrong address, certificate or API key. */
    public Client connect() {
      Cluster cluster = new Cluster(Settings.resolve(settings, System.getenv()), tokenSource, retryTimeoutMs, null);
      return new Client(cluster, Cluster.deadlineMs(connectTimeoutMs));
    }

    private Builder set(String key, Object value) {
      settings.put(key, Objects.requireNonNull(value, () -> "the setting " + key + " is null").toString());
      return this;
    }
  }
}
