// Tracks the nodes of a cluster, selects one for each call, and retries calls.

import type { DescMethod } from '@bufbuild/protobuf';
import {
  asMeridianError,
  closedError,
  inRange,
  Interruption,
  isLocal,
  type Logger,
  MeridianError,
  messageOf,
  unreachable,
} from '../errors.js';
import { ClusterService, type GetTopologyResponse } from '../gen/meridian/v1/cluster_pb.js';
import { backoff, DAY_MS, keepAlive, now, sleep, Timer } from '../time.js';
import { Call, type RequestOf, type ResponseOf } from './call.js';
import { ATTEMPT_TIMEOUT_MS, attemptTimeout, type Deadline } from './deadline.js';
import type { Transport } from './transport.js';
import { ZoneLocator } from './zone.js';

const TOPOLOGY_TIMEOUT_MS = 5000;
const DISCOVERY_INTERVAL_MS = 60_000;
const [MIN_NODE_BACKOFF_MS, MAX_NODE_BACKOFF_MS] = [250, 4000];
/** Time for which interruptions do not count as failures. One reload of a proxy can interrupt several calls. */
const INTERRUPTION_GRACE_MS = 250;
/** Default time for which publishers, consumers and workers retry without progress. */
const PROGRESS_TIMEOUT_MS = 120_000;

/** Validates the option that limits how long an outage may last. `Infinity` disables the limit. */
export const outageTimeout = (name: string, ms: number | undefined): number =>
  ms === Infinity ? ms : inRange(name, ms ?? PROGRESS_TIMEOUT_MS, 1, 365 * DAY_MS);

export class Node {
  /** The region's name, or undefined until a node has reported it. */
  region: string | undefined;
  id: number | undefined;
  backoffUntil = 0;
  failures = 0;
  /** Time of the first interruption since the last success. */
  interruptedAt: number | undefined;
  lastError: MeridianError | undefined;

  constructor(readonly endpoint: string) {}
}

export class Cluster {
  readonly nodes: Node[];
  /** The first configured node. */
  readonly first: Node;
  readonly zone: ZoneLocator | undefined;
  tenant = '';
  isClosed = false;
  #current: Node;
  #hasConnected = false;
  readonly #discoveredAt = new Map<string | undefined, number>();

  constructor(
    readonly transport: Transport,
    readonly endpoints: string[],
    readonly logger: Logger,
    readonly retryTimeoutMs: number,
    zone?: string,
  ) {
    this.zone = zone ? new ZoneLocator(this, zone) : undefined;
    this.first = this.#current = new Node(endpoints[0] ?? '');
    this.nodes = [this.first, ...endpoints.slice(1).map((endpoint) => new Node(endpoint))];
  }

  ref(stream: string): { tenant: string; stream: string } {
    if (typeof stream !== 'string') throw new MeridianError('BAD_NAME', 'invalid stream name: expected a string');
    return { tenant: this.tenant, stream };
  }

  /** Whether any node is in the region, or in one that is not known yet. */
  mayReach(region: string): boolean {
    return this.nodes.some((node) => (node.region ?? region) === region);
  }

  /** Returns the same node until it fails, then another of its region, then any. `region` restricts the choice. */
  pick(region?: string): Node {
    const index = this.nodes.indexOf(this.#current);
    const home = region ?? this.#current.region;
    const ring = [...this.nodes.slice(index), ...this.nodes.slice(0, index)];
    const eligible = ring.filter((node) => region === undefined || (node.region ?? region) === region);
    const healthy = eligible.filter((node) => node.backoffUntil <= now());
    const fallback = healthy[0] ?? eligible.sort((a, b) => a.backoffUntil - b.backoffUntil)[0] ?? this.#current;
    const picked = healthy.find((node) => node.region === home) ?? fallback;
    if (region === undefined) this.#current = picked;
    return picked;
  }

  recordSuccess(node: Node): void {
    [node.backoffUntil, node.failures, node.lastError, this.#hasConnected] = [0, 0, undefined, true];
    node.interruptedAt = undefined;
    if (now() - (this.#discoveredAt.get(node.region) ?? -Infinity) < DISCOVERY_INTERVAL_MS) return;
    this.#discoveredAt.set(node.region, now());
    // Discovery is only an optimisation, and the next success repeats it.
    this.#discover(node).catch(() => this.#discoveredAt.set(node.region, now() - DISCOVERY_INTERVAL_MS + 1000));
  }

  recordFailure(node: Node, error: MeridianError): void {
    // Every node would give the same answer, and an expired token must not cause a failover.
    if (error.reason === 'UNAUTHENTICATED') return;
    this.zone?.recordFailure(node);
    node.lastError = error;
    if (error instanceof Interruption && node.failures === 0) {
      if (now() - (node.interruptedAt ??= now()) < INTERRUPTION_GRACE_MS) return;
    }
    if (isLocal(error) || error.reason === 'NOT_READY') {
      node.backoffUntil = now() + Math.min(MIN_NODE_BACKOFF_MS * 2 ** node.failures++, MAX_NODE_BACKOFF_MS);
    } else if (
      this.nodes.some((other) => other !== node && other.region === node.region && other.backoffUntil <= now())
    ) {
      // The node is up but cannot serve the request now. That is a reason to try another node, but not another region.
      node.backoffUntil = now() + MIN_NODE_BACKOFF_MS;
    }
  }

  /** Whether no node has ever responded and all have a TLS mismatch, which a retry cannot fix. */
  get isUntrusted(): boolean {
    return !this.#hasConnected && this.nodes.every((node) => node.lastError?.reason === 'UNTRUSTED');
  }

  open<M extends DescMethod>(node: Node, method: M, signal?: AbortSignal, timeoutMs?: number): Call<M> {
    if (this.isClosed) throw closedError('client');
    const { first } = this;
    const isInFirstRegion = node === first || (first.region !== undefined && first.region === node.region);
    const fallbackFrom = isInFirstRegion ? undefined : addressOf(first.endpoint);
    return new Call(this.transport, node.endpoint, method, signal, { fallbackFrom, timeoutMs });
  }

  /** Makes one attempt of a unary call. */
  async attempt<M extends DescMethod>(
    node: Node,
    method: M,
    request: RequestOf<M>,
    signal?: AbortSignal,
    timeoutMs = ATTEMPT_TIMEOUT_MS,
  ): Promise<ResponseOf<M>> {
    const call = this.open(node, method, signal, timeoutMs);
    const timer = new Timer(timeoutMs, () => call.cancel(unreachable(`${node.endpoint} is not responding`)));
    try {
      call.send(request);
      return await call.receive();
    } catch (error) {
      call.cancel();
      throw signal?.aborted ? error : asMeridianError(error, 'INVALID_ARGUMENT');
    } finally {
      timer.stop();
    }
  }

  /** Makes a unary call with retries and failover. */
  call<M extends DescMethod>(method: M, request: RequestOf<M>, deadline: Deadline = {}): Promise<ResponseOf<M>> {
    const { signal } = deadline;
    return keepAlive(
      this.retry((node) => this.attempt(node, method, request, signal, attemptTimeout(deadline)), signal),
    );
  }

  async retry<T>(attempt: (node: Node) => Promise<T>, signal?: AbortSignal, pick = () => this.pick()): Promise<T> {
    for (const retrier = new Retrier(this, this.retryTimeoutMs); ;) {
      const node = pick();
      try {
        const result = await attempt(node);
        retrier.succeeded(node);
        return result;
      } catch (error) {
        await retrier.failed(node, error, signal);
      }
    }
  }

  /** Requests the topology from a node, and records the regions that it reveals. */
  async topology(node: Node, signal?: AbortSignal): Promise<GetTopologyResponse> {
    const topology = await this.attempt(node, ClusterService.method.getTopology, {}, signal, TOPOLOGY_TIMEOUT_MS);
    [node.id, node.region] = [topology.node, topology.region];
    for (const other of this.nodes.filter((other) => other.region === undefined)) {
      const row = topology.nodes.find((row) => addressOf(row.endpoint) === addressOf(other.endpoint));
      [other.id, other.region] = [row?.id, row?.region];
    }
    return topology;
  }

  async regionOf(node: Node, signal?: AbortSignal): Promise<string> {
    return node.region ?? (await this.topology(node, signal)).region;
  }

  /** Returns a node for an advertised address, unless a port mapping or a load balancer makes it lead elsewhere. */
  async probe(from: Node, row: { id: number; endpoint: string }, clusterUuid: string): Promise<Node | undefined> {
    // Inherit the scheme, so that an API key meant for TLS is never sent in plaintext.
    const node = new Node(`${new URL(from.endpoint).protocol}//${addressOf(row.endpoint)}`);
    const seen = await this.topology(node);
    return seen.node === row.id && seen.clusterUuid === clusterUuid ? node : undefined;
  }

  close(): void {
    this.isClosed = true;
    this.transport.close();
  }

  async #discover(from: Node): Promise<void> {
    const { nodes, region, clusterUuid } = await this.topology(from);
    this.#discoveredAt.set(region, now());
    const isKnown = (id: number) => this.nodes.some((node) => node.id === id);
    const probes = nodes
      .filter((row) => row.region === region && !isKnown(row.id))
      .map(async (row) => {
        const node = await this.probe(from, row, clusterUuid);
        if (node && !isKnown(row.id)) this.nodes.push(node);
      });
    await Promise.allSettled(probes);
  }
}

const addressOf = (endpoint: string) => endpoint.replace(/^\w+:\/\/|\/$/g, '');

/** Decides whether to retry after consecutive failures, and waits for the backoff. */
export class Retrier {
  #tries = 0;
  #deadline: Timer | undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly timeoutMs: number,
  ) {}

  reset(): void {
    this.#deadline?.stop();
    [this.#tries, this.#deadline] = [0, undefined];
  }

  succeeded(node: Node): void {
    this.reset();
    this.cluster.recordSuccess(node);
  }

  /** Returns when the next attempt is due, or throws. `force` retries an error that is not retryable. */
  async failed(node: Node, cause: unknown, signal?: AbortSignal, force = false, maxPauseMs = this.timeoutMs) {
    signal?.throwIfAborted();
    const error = asMeridianError(cause);
    if (!error.retryable && (!force || error.reason === 'CLOSED')) throw error;
    this.cluster.recordFailure(node, error);
    if (this.cluster.isUntrusted) throw error;
    this.#deadline ??= new Timer(this.timeoutMs);
    if (this.#deadline.expired) {
      if (!error.retryable || error.reason === 'UNAUTHENTICATED') throw error;
      const message = `no node of ${this.cluster.endpoints.join(', ')} served the request for ${this.timeoutMs / 1000} s`;
      throw unreachable(`${message} (last error: ${messageOf(error)})`, error);
    }
    // Try a healthy node at once, unless that has already failed several times.
    const hasAlternative = isLocal(error) && this.cluster.nodes.some((other) => other.backoffUntil <= now());
    const pause = hasAlternative && this.#tries < this.cluster.nodes.length ? 0 : backoff(this.#tries);
    this.#tries++;
    await sleep(Math.min(Math.max(pause, error.retryAfterMs), maxPauseMs), signal);
    signal?.throwIfAborted();
  }
}

/** Keeps a group member or a queue worker in its region, where its positions are. */
export class RegionPin {
  /** The region that last answered. Other regions must reject calls, unless the group or queue is global. */
  region = '';
  /** The region that the last rejection named. Its nodes are used until one of them fails. */
  #redirect: string | undefined;

  constructor(private readonly cluster: Cluster) {}

  readonly pick = (): Node =>
    this.cluster.pick(this.#redirect && this.cluster.mayReach(this.#redirect) ? this.#redirect : undefined);

  onError(error: unknown): void {
    if (error instanceof MeridianError) this.#redirect = error.details.region;
  }
}
