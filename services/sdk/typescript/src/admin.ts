// Administers streams, groups and queues, and exposes all other unary RPCs.

import { randomBytes } from 'node:crypto';
import { create, type DescMessage, type DescMethod, type MessageInitShape } from '@bufbuild/protobuf';
import { checkFilter, filterOf } from './consume/filter.js';
import { type Start, startOf } from './consume/subscription.js';
import { hasReason, inRange, MeridianError, protocolError, settingsError } from './errors.js';
import { ClusterService } from './gen/meridian/v1/cluster_pb.js';
import { type Group, type GroupLag, GroupLagSchema, GroupService } from './gen/meridian/v1/groups_pb.js';
import { QueueService, QueueSettingsSchema } from './gen/meridian/v1/queues_pb.js';
import { type Stream, StreamPriority, StreamService, StreamSettingsSchema } from './gen/meridian/v1/streams_pb.js';
import type { RequestOf, ResponseOf } from './net/call.js';
import { type Cluster, type Node, RegionPin } from './net/cluster.js';
import { attemptTimeout, type Deadline, type TimeoutOptions, withDeadline } from './net/deadline.js';
import { backoff, sleep } from './time.js';

const [groups, queues] = [GroupService.method, QueueService.method];
const streams = StreamService.method;
/** Number of retries for which a node may not know a stream that another client has just created. */
const ENSURE_RETRIES = 8;
/** Feature level of release 0.3.0, which added regions, priorities and homes to streams. */
const PLACEMENT_FEATURE_LEVEL = 13;

/** The settings of a stream. Fields of 64 bits, such as `retentionMs`, are bigints. */
export type StreamSettings = MessageInitShape<typeof StreamSettingsSchema>;
/** The settings of a work queue. Fields of 64 bits, such as `leaseMs`, are bigints. */
export type QueueSettings = MessageInitShape<typeof QueueSettingsSchema>;

/** Options of {@link Admin.putQueue} and {@link Admin.ensureQueue}. */
export interface QueueOptions extends TimeoutOptions {
  /**
   * A CEL expression that events must match. An event on which it cannot be evaluated moves to the dead-letter queue.
   * An empty string removes the filter. By default, an existing queue keeps its filter.
   */
  filter?: string | undefined;
}

/** Options of {@link Admin.redrive}. */
export interface RedriveOptions extends TimeoutOptions {
  /** The default is all dead letters. */
  maxEvents?: number | undefined;
}

/** Options of {@link Admin.resetGroup}. */
export interface ResetOptions extends TimeoutOptions {
  /** Reports the effect without applying it. */
  dryRun?: boolean | undefined;
}

/** Makes one attempt of a call, on a node that the caller has chosen. */
type Attempt = <M extends DescMethod>(method: M, request: RequestOf<M>) => Promise<ResponseOf<M>>;

/** Resolves to undefined if the call fails with this reason. */
const unless = <T>(reason: string, call: Promise<T>): Promise<T | undefined> =>
  call.catch((error: unknown) => {
    if (!hasReason(error, reason)) throw error;
    return undefined;
  });

function streamOf({ stream }: { stream?: Stream | undefined }): Stream {
  if (!stream) throw protocolError('the response has no stream');
  return stream;
}

/** Describes each key that Protobuf-ES would ignore, at any depth. Only TypeScript checks them at compile time. */
function unknownSettings({ members }: DescMessage, settings: unknown, path = ''): string[] {
  if (!settings || typeof settings !== 'object') return [];
  return Object.entries(settings).flatMap(([key, value]: [string, unknown]) => {
    if (key === '$typeName' || key === '$unknown') return [];
    const member = members.find(({ localName }) => localName === key);
    if (!member) return `unknown setting ${path}${key}: expected one of ${members.map((m) => m.localName).join(', ')}`;
    if (member.kind !== 'field' || member.fieldKind === 'map' || !member.message) return [];
    const { message } = member;
    return [value].flat().flatMap((item) => unknownSettings(message, item, `${path}${key}.`));
  });
}

function rejectUnknown(object: string, schema: DescMessage, settings: unknown): void {
  const [problem] = unknownSettings(schema, settings);
  if (problem) throw settingsError(`${object}: ${problem}`);
}

/** Manages the streams, groups and queues of the client's tenant. */
export class Admin {
  /** @internal */
  constructor(private readonly cluster: Cluster) {}

  /** Creates a stream. The default is one partition. It also succeeds if the stream exists with the same settings. */
  createStream(name: string, settings: StreamSettings = {}, options?: TimeoutOptions): Promise<Stream> {
    this.#warnOfUnknown(`stream ${name}`, StreamSettingsSchema, settings);
    return withDeadline('createStream', options, (deadline) => this.#createStream(name, settings, deadline));
  }

  /**
   * Creates a stream if it is missing, and otherwise returns it, whatever its settings are. Use it when a program
   * starts. For an existing stream, the permission `view` is enough.
   */
  ensureStream(name: string, settings: StreamSettings = {}, options?: TimeoutOptions): Promise<Stream> {
    return withDeadline('ensureStream', options, async (deadline) => {
      rejectUnknown(`stream ${name}`, StreamSettingsSchema, settings);
      for (let tries = 0; tries < ENSURE_RETRIES; tries++) {
        const stream =
          (await unless('STREAM_NOT_FOUND', this.#getStream(name, deadline))) ??
          (await unless('STREAM_EXISTS', this.#createStream(name, settings, deadline)));
        if (stream) return stream;
        await sleep(backoff(tries), deadline.signal);
      }
      return this.#getStream(name, deadline);
    });
  }

  getStream(name: string, options?: TimeoutOptions): Promise<Stream> {
    return withDeadline('getStream', options, (deadline) => this.#getStream(name, deadline));
  }

  listStreams(options?: TimeoutOptions): Promise<Stream[]> {
    return withDeadline('listStreams', options, async (deadline) => {
      const all: Stream[] = [];
      let pageToken = '';
      do {
        const page = await this.cluster.call(streams.listStreams, { tenant: this.cluster.tenant, pageToken }, deadline);
        all.push(...page.streams);
        pageToken = page.nextPageToken;
      } while (pageToken);
      return all;
    });
  }

  /** Changes the given settings, and keeps the others. A concurrent change makes it fail with `VERSION_CONFLICT`. */
  updateStream(name: string, changes: StreamSettings, options?: TimeoutOptions): Promise<Stream> {
    this.#warnOfUnknown(`stream ${name}`, StreamSettingsSchema, changes);
    return withDeadline('updateStream', options, async (deadline) => {
      await this.#checkPlacementSupported(name, changes, deadline);
      const { settings, version } = await this.#getStream(name, deadline);
      const request = {
        stream: this.cluster.ref(name),
        // An unset home is kept. The current one would be rejected if it moves before the update arrives.
        settings: create(StreamSettingsSchema, { ...settings, home: undefined, ...changes, $typeName: undefined }),
        expectedVersion: version,
        hasRegionRetention: changes.regionRetention !== undefined,
        hasMinRegions: changes.minRegions !== undefined,
      };
      return streamOf(await this.cluster.call(streams.updateStream, request, deadline));
    });
  }

  deleteStream(name: string, options?: TimeoutOptions): Promise<void> {
    return withDeadline('deleteStream', options, async (deadline) => {
      // The ID keeps a retry from deleting a stream that was recreated in the meantime.
      const { id } = await this.#getStream(name, deadline);
      await this.cluster.call(streams.deleteStream, { stream: this.cluster.ref(name), streamId: id }, deadline);
    });
  }

  /** Creates a work queue, or replaces all its settings. */
  async putQueue(stream: string, queue: string, settings: QueueSettings, options?: QueueOptions): Promise<void> {
    this.#warnOfUnknown(`queue ${queue}`, QueueSettingsSchema, settings);
    const request = { stream: this.cluster.ref(stream), group: queue, settings, filter: filterOf(options) };
    await this.#inGroupRegion('putQueue', options, (attempt) => attempt(queues.putQueue, request), request.filter);
  }

  /** Creates a work queue if it is missing. An existing queue keeps its settings and filter. Use it at startup. */
  async ensureQueue(stream: string, queue: string, settings: QueueSettings, options?: QueueOptions): Promise<void> {
    rejectUnknown(`queue ${queue}`, QueueSettingsSchema, settings);
    const request = { stream: this.cluster.ref(stream), group: queue };
    const filter = filterOf(options);
    const ensure = async (attempt: Attempt) => {
      const found = await unless('GROUP_NOT_FOUND', attempt(groups.getGroup, request));
      if (!found?.group?.queue) await attempt(queues.putQueue, { ...request, settings, filter });
    };
    await this.#inGroupRegion('ensureQueue', options, ensure, filter);
  }

  /** Returns dead letters to their queue. `gone` counts those whose content is no longer stored. */
  async redrive(
    stream: string,
    queue: string,
    options: RedriveOptions = {},
  ): Promise<{ redriven: number; gone: number }> {
    const maxEvents = options.maxEvents === undefined ? 0 : inRange('maxEvents', options.maxEvents, 1, 2 ** 32 - 1);
    // The ID makes a retry return the result of the attempt whose response was lost.
    const request = { stream: this.cluster.ref(stream), group: queue, maxEvents, callId: randomBytes(16) };
    const { redriven, gone } = await this.#inGroupRegion('redrive', options, (attempt) =>
      attempt(queues.redrive, request),
    );
    return { redriven, gone };
  }

  /** Returns the members, positions and lag of a group, and for a work queue also its settings and counts. */
  async getGroup(stream: string, group: string, options?: TimeoutOptions): Promise<Group> {
    const request = { stream: this.cluster.ref(stream), group };
    const response = await this.#inGroupRegion('getGroup', options, (attempt) => attempt(groups.getGroup, request));
    if (!response.group) throw protocolError('the response has no group');
    return response.group;
  }

  /** Returns the number, size and age of the events that a group or work queue has not processed. */
  async groupLag(stream: string, group: string, options?: TimeoutOptions): Promise<GroupLag> {
    return (await this.getGroup(stream, group, options)).lag ?? create(GroupLagSchema);
  }

  /**
   * Moves a group or work queue to another position, and returns how many events it will deliver again or skip. It
   * fails with `GROUP_IN_USE` if the group has members.
   */
  async resetGroup(
    stream: string,
    group: string,
    to: Start,
    options: ResetOptions = {},
  ): Promise<{ again: bigint; skipped: bigint }> {
    const request = { stream: this.cluster.ref(stream), group, to: { from: startOf(to) }, dryRun: options.dryRun };
    const { again, skipped } = await this.#inGroupRegion('resetGroup', options, (attempt) =>
      attempt(groups.resetGroup, request),
    );
    return { again, skipped };
  }

  /** Calls any unary RPC of the modules `@meridian/client/proto/*`, with retries and failover. */
  call<M extends DescMethod & { methodKind: 'unary' }>(
    method: M,
    request: RequestOf<M>,
    options?: TimeoutOptions,
  ): Promise<ResponseOf<M>> {
    return withDeadline(method.name, options, (deadline) =>
      // A lost response has the only copy of a new key's secret, so a retry would leave an unknown key behind.
      method.name === 'CreateApiKey'
        ? this.#attemptOn(this.cluster.pick(), deadline)(method, request)
        : this.cluster.call(method, request, deadline),
    );
  }

  /** The methods of release 0.3.0 accept unknown settings, so they cannot reject them. */
  #warnOfUnknown(object: string, schema: DescMessage, settings: unknown): void {
    for (const problem of unknownSettings(schema, settings)) this.cluster.logger.warn(`${object}: ignoring ${problem}`);
  }

  async #getStream(name: string, deadline: Deadline): Promise<Stream> {
    return streamOf(await this.cluster.call(streams.getStream, { stream: this.cluster.ref(name) }, deadline));
  }

  /** Fails if the settings have regions, a priority or a home, and an older node might ignore them. */
  async #checkPlacementSupported(name: string, settings: StreamSettings, deadline: Deadline): Promise<void> {
    const hasPriority = settings.priority === StreamPriority.LOW || settings.priority === StreamPriority.HIGH;
    if (!settings.regions?.names?.length && !hasPriority && !settings.home) return;
    const topology = await this.cluster.call(ClusterService.method.getTopology, {}, deadline);
    if (topology.supportedFeatureLevel >= PLACEMENT_FEATURE_LEVEL) return;
    const message = `cannot set the regions, priority or home of stream ${name}: a node is older than release 0.3.0`;
    throw new MeridianError('VERSION_UNSUPPORTED', `${message}; upgrade all nodes`);
  }

  async #createStream(name: string, settings: StreamSettings, deadline: Deadline): Promise<Stream> {
    await this.#checkPlacementSupported(name, settings, deadline);
    const request = { stream: this.cluster.ref(name), settings: { ...settings, partitions: settings.partitions ?? 1 } };
    const stream = streamOf(await this.cluster.call(streams.createStream, request, deadline));
    if (!settings.home || stream.home) return stream;
    const message = `stream ${name} has no home, because a node older than release 0.3.0 ignored it`;
    throw new MeridianError('VERSION_UNSUPPORTED', `${message}; upgrade all nodes, then recreate the stream`);
  }

  #attemptOn(node: Node, deadline: Deadline): Attempt {
    return (method, request) => this.cluster.attempt(node, method, request, deadline.signal, attemptTimeout(deadline));
  }

  /** Checks `filter`, and retries calls about a group or queue. After a fallback, the node redirects to its region. */
  #inGroupRegion<T>(
    operation: string,
    options: TimeoutOptions | undefined,
    calls: (attempt: Attempt) => Promise<T>,
    filter?: string,
  ): Promise<T> {
    const pin = new RegionPin(this.cluster);
    return withDeadline(operation, options, (deadline) => {
      const attempt = (node: Node) =>
        checkFilter(this.cluster, node, filter, deadline.signal, attemptTimeout(deadline))
          .then(() => calls(this.#attemptOn(node, deadline)))
          .catch((error: unknown) => {
            pin.onError(error);
            throw error;
          });
      return this.cluster.retry(attempt, deadline.signal, pin.pick);
    });
  }
}
