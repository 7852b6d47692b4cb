// Connects to a cluster, creates publishers, consumers and workers, and shuts them down in order.

import { Admin } from './admin.js';
import { Credentials } from './config/credentials.js';
import { resolveSettings, type Settings } from './config/settings.js';
import { Consumer, type ConsumerOptions } from './consume/consumer.js';
import { GroupConsumer, type GroupOptions } from './consume/group.js';
import { closedError, inRange, type Logger, messageOf, settingsError } from './errors.js';
import type { Bytes } from './event.js';
import { AccessService } from './gen/meridian/v1/access_pb.js';
import { EventService } from './gen/meridian/v1/events_pb.js';
import { Cluster } from './net/cluster.js';
import type { CallOptions } from './net/deadline.js';
import { GrpcTransport } from './net/grpc.js';
import type { Transport } from './net/transport.js';
import type { Ack } from './publish/delivery.js';
import { Publisher, type PublisherOptions } from './publish/publisher.js';
import { type Handler, Worker, type WorkerOptions } from './queue/worker.js';
import { CLOSE_TIMEOUT_MS, type CloseOptions, endWithin, stopTasks, type Task } from './tasks.js';
import { DAY_MS, keepAlive, now } from './time.js';
import { loadTracing } from './tracing.js';
import { createSerializer } from './typed/registry.js';

/** Longest wait of one AwaitDurable call, which must stay below the timeout of an attempt. */
const MAX_DURABLE_WAIT_MS = 15_000;
/** Time for which `close` waits for the event of a consumer without a group, whose loop is allowed to await `close`. */
const CONSUMER_WAIT_MS = 1000;
/** Time that abandoned members and workers get to release their partitions and leases. */
const ABANDON_GRACE_MS = 2000;
const DEFAULT_LOGGER: Logger = { warn: (message) => console.warn(`meridian: ${message}`) };

/** Options of {@link connect}. */
export interface ClientOptions extends Settings, CallOptions {
  /** Time for which a call is retried while no node can serve it. The default is 30 s. */
  retryTimeoutMs?: number | undefined;
  /** Receives warnings. The default prints them to stderr. */
  logger?: Logger | undefined;
}

/** Connects and authenticates, so a wrong address, certificate or API key fails here. */
export async function connect(options: ClientOptions = {}): Promise<Client> {
  if (typeof options !== 'object') throw settingsError('invalid options: expected an object such as { endpoints }');
  const { endpoints, tenant, zone, credentials } = resolveSettings(options);
  const transport = new GrpcTransport(new Credentials(credentials, options.logger ?? DEFAULT_LOGGER));
  return connectWith(transport, endpoints, { ...options, tenant, zone });
}

export async function connectWith(transport: Transport, endpoints: string[], options: ClientOptions): Promise<Client> {
  const retryTimeoutMs = inRange('retryTimeoutMs', options.retryTimeoutMs ?? 30_000, 1, DAY_MS);
  const cluster = new Cluster(transport, endpoints, options.logger ?? DEFAULT_LOGGER, retryTimeoutMs, options.zone);
  try {
    if (transport.start) await keepAlive(transport.start());
    const [identity] = await Promise.all([cluster.call(AccessService.method.whoAmI, {}, options), loadTracing()]);
    cluster.tenant = options.tenant ?? identity.tenant;
  } catch (error) {
    cluster.close();
    throw error;
  }
  return new Client(cluster);
}

/** A connection to a cluster. Create it with {@link connect}. An idle client does not keep the process alive. */
export class Client implements AsyncDisposable {
  readonly admin: Admin;
  readonly #cluster: Cluster;
  readonly #publishers = new Set<Pick<Publisher, 'close' | 'flush'>>();
  readonly #tasks = new Set<Task>();
  #closing: Promise<void> | undefined;

  /** @internal */
  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.admin = new Admin(cluster);
  }

  /** The tenant that owns the streams. It is empty if the principal has several and the options chose none. */
  get tenant(): string {
    return this.#cluster.tenant;
  }

  /** Looks up a stream, and returns a publisher for it. Create one for each stream, and reuse it. */
  async publisher<V = Bytes>(stream: string, options: PublisherOptions<V> = {}): Promise<Publisher<V>> {
    this.#checkOpen();
    const row = await this.admin.getStream(stream, { signal: options.signal });
    const serialize = await createSerializer(this.#cluster, stream, options);
    this.#checkOpen();
    const publisher = new Publisher(this.#cluster, stream, row, options, serialize, () => {
      this.#publishers.delete(publisher);
    });
    this.#publishers.add(publisher);
    return publisher;
  }

  /** Returns a consumer of a whole stream. It starts to read when you iterate over it or call `receive`. */
  consumer<V = Buffer>(stream: string, options: ConsumerOptions<V> = {}): Consumer<V> {
    this.#checkOpen();
    return new Consumer(this.#cluster, stream, options, this.#track);
  }

  /** Returns a member of a consumer group. The first read joins the group, which is created if necessary. */
  groupConsumer<V = Buffer>(stream: string, group: string, options: GroupOptions<V> = {}): GroupConsumer<V> {
    this.#checkOpen();
    return new GroupConsumer(this.#cluster, stream, group, options, this.#track);
  }

  /**
   * Calls the handler for each event of a work queue, which is created if necessary. It resolves once the signal has
   * aborted or the client is closing, and the running handlers have finished or exceeded their time limit.
   */
  async work<V = Buffer>(
    stream: string,
    queue: string,
    handler: Handler<V>,
    options: WorkerOptions<V> = {},
  ): Promise<void> {
    const worker = new Worker(this.#cluster, stream, queue, handler, options);
    this.#track(worker);
    await keepAlive(worker.run());
  }

  /** Waits until an event of this region is on disk in `regions` regions, and returns the regions that have it. */
  async awaitDurable(
    stream: string,
    { lane, offset }: Ack,
    regions: number,
    timeoutMs: number,
    options?: CallOptions,
  ): Promise<string[]> {
    const origin = { region: lane.region, incarnation: lane.incarnation };
    const position = { lane: { streamId: lane.streamId, partition: lane.partition, origin }, offset };
    for (const deadline = now() + inRange('timeoutMs', timeoutMs, 0, DAY_MS); ;) {
      const deadlineMs = BigInt(Math.ceil(Math.max(Math.min(deadline - now(), MAX_DURABLE_WAIT_MS), 1)));
      const request = { stream: this.#cluster.ref(stream), position, regions, deadlineMs };
      const found =
        (await this.#cluster.call(EventService.method.awaitDurable, request, options)).position?.regions ?? [];
      if (found.length >= regions || now() >= deadline) return found;
    }
  }

  /**
   * Stops consumers and workers and waits for their current events, then closes the publishers, and disconnects.
   * `timeoutMs` applies to each of the two waits. It rejects if a publisher's `close` does.
   *
   * Do not await it in a job's handler or a group member's loop. The event of a consumer without a group delays it by
   * at most a second: it then flushes the publishers and resolves, and the client stays connected for that event.
   */
  close({ timeoutMs = CLOSE_TIMEOUT_MS }: CloseOptions = {}): Promise<void> {
    if (this.#closing) return this.#closing.catch(() => undefined);
    return (this.#closing = keepAlive(this.#shutDown(timeoutMs)));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #shutDown(timeoutMs: number): Promise<void> {
    const { logger } = this.#cluster;
    const consumers = [...this.#tasks].filter(({ kind }) => kind === 'consumer');
    const others = [...this.#tasks].filter(({ kind }) => kind !== 'consumer');
    const drained = stopTasks(consumers, timeoutMs, 0, logger);
    await Promise.all([
      endWithin(consumers, Math.min(timeoutMs, CONSUMER_WAIT_MS)),
      stopTasks(others, timeoutMs, ABANDON_GRACE_MS, logger),
    ]);
    if (timeoutMs <= CONSUMER_WAIT_MS || !consumers.some((task) => this.#tasks.has(task))) {
      return this.#disconnect(timeoutMs);
    }
    drained
      .then(() => this.#disconnect(timeoutMs))
      .catch((error: unknown) => logger.warn(`closing the client failed: ${messageOf(error)}`));
    await allFinished([...this.#publishers].map((publisher) => publisher.flush({ timeoutMs: Math.ceil(timeoutMs) })));
  }

  async #disconnect(timeoutMs: number): Promise<void> {
    const closed = [...this.#publishers].map((publisher) => publisher.close({ timeoutMs }));
    await allFinished(closed).finally(() => this.#cluster.close());
  }

  #checkOpen(): void {
    if (this.#closing) throw closedError('client');
  }

  /** Makes `close` stop a consumer or worker, and wait for it. */
  readonly #track = (task: Task): void => {
    this.#checkOpen();
    this.#tasks.add(task);
    void task.ended.then(() => this.#tasks.delete(task));
  };
}

/** Waits for all promises, and then throws the first error. */
async function allFinished(promises: Promise<void>[]): Promise<void> {
  for (const result of await Promise.allSettled(promises)) if (result.status === 'rejected') throw result.reason;
}
