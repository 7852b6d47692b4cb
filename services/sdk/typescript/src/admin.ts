// Administers streams and queues, and exposes all other unary RPCs.

import { create, type DescMethod, type MessageInitShape } from '@bufbuild/protobuf';
import { MeridianError, protocolError } from './errors.js';
import { QueueService, type QueueSettingsSchema } from './gen/meridian/v1/queues_pb.js';
import { type Stream, StreamService, StreamSettingsSchema } from './gen/meridian/v1/streams_pb.js';
import type { RequestOf, ResponseOf } from './net/call.js';
import { type CallOptions, type Cluster, type Node, RegionPin } from './net/cluster.js';
import { keepAlive } from './time.js';

const streams = StreamService.method;

/** The settings of a stream. Fields of 64 bits, such as `retentionMs`, are bigints. */
export type StreamSettings = MessageInitShape<typeof StreamSettingsSchema>;
/** The settings of a work queue. Fields of 64 bits, such as `leaseMs`, are bigints. */
export type QueueSettings = MessageInitShape<typeof QueueSettingsSchema>;

function streamOf({ stream }: { stream?: Stream | undefined }): Stream {
  if (!stream) throw protocolError('the response has no stream');
  return stream;
}

/** Manages the streams and queues of the client's tenant. */
export class Admin {
  /** @internal */
  constructor(private readonly cluster: Cluster) {}

  /** Creates a stream. The default is one partition. It also succeeds if the stream exists with the same settings. */
  async createStream(name: string, settings: StreamSettings = {}, options?: CallOptions): Promise<Stream> {
    const request = { stream: this.cluster.ref(name), settings: { ...settings, partitions: settings.partitions ?? 1 } };
    const stream = streamOf(await this.call(streams.createStream, request, options));
    if (!settings.home || stream.home) return stream;
    const message = `stream ${name} has no home, because a node older than release 0.3.0 ignored it`;
    throw new MeridianError('VERSION_UNSUPPORTED', `${message}; upgrade all nodes, then recreate the stream`);
  }

  async getStream(name: string, options?: CallOptions): Promise<Stream> {
    return streamOf(await this.call(streams.getStream, { stream: this.cluster.ref(name) }, options));
  }

  async listStreams(options?: CallOptions): Promise<Stream[]> {
    const all: Stream[] = [];
    let pageToken = '';
    do {
      const page = await this.call(streams.listStreams, { tenant: this.cluster.tenant, pageToken }, options);
      all.push(...page.streams);
      pageToken = page.nextPageToken;
    } while (pageToken);
    return all;
  }

  /** Changes the given settings, and keeps the others. A concurrent change makes it fail with `VERSION_CONFLICT`. */
  async updateStream(name: string, changes: StreamSettings, options?: CallOptions): Promise<Stream> {
    const { settings, version } = await this.getStream(name, options);
    const request = {
      stream: this.cluster.ref(name),
      // An unset home is kept. The current one would be rejected if it moves before the update arrives.
      settings: create(StreamSettingsSchema, { ...settings, home: undefined, ...changes, $typeName: undefined }),
      expectedVersion: version,
      hasRegionRetention: changes.regionRetention !== undefined,
      hasMinRegions: changes.minRegions !== undefined,
    };
    return streamOf(await this.call(streams.updateStream, request, options));
  }

  async deleteStream(name: string, options?: CallOptions): Promise<void> {
    // The ID keeps a retry from deleting a stream that was recreated in the meantime.
    const { id } = await this.getStream(name, options);
    await this.call(streams.deleteStream, { stream: this.cluster.ref(name), streamId: id }, options);
  }

  /** Creates a work queue, or replaces its settings. */
  async putQueue(stream: string, queue: string, settings: QueueSettings, options?: CallOptions): Promise<void> {
    const request = { stream: this.cluster.ref(stream), group: queue, settings };
    // After a fallback, the node redirects the call to the queue's region.
    const pin = new RegionPin(this.cluster);
    const attempt = (node: Node) =>
      this.cluster.attempt(node, QueueService.method.putQueue, request, options?.signal).catch((error: unknown) => {
        pin.onError(error);
        throw error;
      });
    await keepAlive(this.cluster.retry(attempt, options?.signal, pin.pick));
  }

  /** Calls any unary RPC of the modules `@meridian/client/proto/*`, with retries and failover. */
  call<M extends DescMethod & { methodKind: 'unary' }>(
    method: M,
    request: RequestOf<M>,
    options?: CallOptions,
  ): Promise<ResponseOf<M>> {
    // A lost response has the only copy of a new key's secret, so a retry would leave an unknown key behind.
    if (method.name !== 'CreateApiKey') return this.cluster.call(method, request, options);
    return keepAlive(this.cluster.attempt(this.cluster.pick(), method, request, options?.signal));
  }
}
