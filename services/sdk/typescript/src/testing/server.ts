// Serves the RPCs that the client uses from memory.

import { randomUUID } from 'node:crypto';
import {
  create,
  type DescMethod,
  type DescService,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from '@bufbuild/protobuf';
import { asMeridianError, closedError, inRange, MeridianError } from '../errors.js';
import { readRecords } from '../format/batch.js';
import { partitionOf, Position } from '../format/position.js';
import type { AccessService } from '../gen/meridian/v1/access_pb.js';
import type { ClusterService } from '../gen/meridian/v1/cluster_pb.js';
import type { StreamRef } from '../gen/meridian/v1/common_pb.js';
import { EventSchema, type EventService } from '../gen/meridian/v1/events_pb.js';
import type { GroupService } from '../gen/meridian/v1/groups_pb.js';
import type { QueueService } from '../gen/meridian/v1/queues_pb.js';
import type { SchemaDefinition, SchemaService } from '../gen/meridian/v1/schemas_pb.js';
import {
  HomeStatusSchema,
  StreamSchema,
  type StreamService,
  type StreamSettingsSchema,
} from '../gen/meridian/v1/streams_pb.js';
import type { CallListener, RawCall, Transport } from '../net/transport.js';
import { Notifier, Timer } from '../time.js';
import { deliveryTimeOf, type Entry, keyOf, MemoryGroup, MemoryQueue, MemoryStream, type Predicate } from './state.js';

export const REGION = 'memory';

/** The server's side of a call. A unary call ends with its first response. */
interface Responder<O> {
  send(response: O): void;
  readonly isEnded: boolean;
}

type Handlers<S extends DescService> = {
  [K in keyof S['method']]?: (
    request: MessageShape<S['method'][K]['input']>,
    call: Responder<MessageInitShape<S['method'][K]['output']>>,
  ) => unknown;
};
type AllHandlers = Handlers<typeof AccessService> &
  Handlers<typeof ClusterService> &
  Handlers<typeof StreamService> &
  Handlers<typeof EventService> &
  Handlers<typeof GroupService> &
  Handlers<typeof QueueService> &
  Handlers<typeof SchemaService>;

export class MemoryServer {
  readonly streams = new Map<string, MemoryStream>();
  publishError: { reason: string; message: string } | undefined;
  readonly filters = new Map<string, Predicate>();
  readonly #schemas: SchemaDefinition[] = [];
  readonly #changed = new Notifier();
  #lastId = 0n;
  #clockOffsetMs = 0;

  stream(ref: Pick<StreamRef, 'stream'> | undefined, expectedId = 0n): MemoryStream {
    const found = this.streams.get(ref?.stream ?? '');
    if (!found) throw new MeridianError('STREAM_NOT_FOUND', `stream ${ref?.stream ?? ''} does not exist`);
    if (expectedId === 0n || expectedId === found.row.id) return found;
    const details = { stream_id: String(found.row.id), partitions: String(found.partitions) };
    throw new MeridianError('STREAM_RECREATED', `stream ${ref?.stream ?? ''} was recreated`, { details });
  }

  createStream(name: string, settings: MessageInitShape<typeof StreamSettingsSchema> | undefined): MemoryStream {
    inRange('partition count', settings?.partitions ?? 0, 1, 1024, 'BAD_PARTITION_COUNT');
    const row = create(StreamSchema, { id: ++this.#lastId, name: { tenant: 'default', stream: name }, settings });
    if (settings?.home) row.home = create(HomeStatusSchema, { term: 1 });
    const stream = this.streams.get(name) ?? new MemoryStream(row);
    if (stream.partitions !== settings?.partitions) throw new MeridianError('STREAM_EXISTS', `stream ${name} exists`);
    this.streams.set(name, stream);
    return stream;
  }

  advanceTime(ms: number): void {
    this.#clockOffsetMs += inRange('time step', ms, 0, Number.MAX_SAFE_INTEGER);
    this.#changed.notify();
  }

  /** Returns a transport for one client. */
  transport(): Transport {
    const calls = new Set<(error?: MeridianError) => void>();
    const open = (_: string, method: DescMethod, listener: CallListener): RawCall => {
      const end = (error?: MeridianError) => calls.delete(end) && listener.onEnd(error);
      calls.add(end);
      setImmediate(() => calls.has(end) && listener.onOpen());
      const responder: Responder<Record<string, unknown>> = {
        send: (response) => {
          if (calls.has(end)) listener.onMessage(Buffer.from(toBinary(method.output, create(method.output, response))));
          if (method.methodKind === 'unary') end();
        },
        get isEnded() {
          return !calls.has(end);
        },
      };
      const handle = async (message: Buffer) => {
        const handler = this.#handlers[method.localName as keyof AllHandlers];
        if (!handler) throw new MeridianError('FOREIGN', `the in-memory bus does not implement ${method.name}`);
        const handled = handler(fromBinary(method.input, message) as never, responder);
        this.#changed.notify();
        await handled;
      };
      const run = (message: Buffer) => void handle(message).catch((error: unknown) => end(asMeridianError(error)));
      const cancel = () => {
        end(closedError('call'));
        this.#changed.notify();
      };
      return { send: (...parts) => void setImmediate(run, Buffer.concat(parts)), cancel };
    };
    return { isRemote: false, open, close: () => calls.forEach((end) => end(closedError('client'))) };
  }

  /** Long-polls until the condition holds, the time has passed or the call has ended. */
  async #until(condition: () => boolean, waitMs: bigint, call: Responder<never>): Promise<void> {
    const timer = new Timer(Number(waitMs), () => this.#changed.notify());
    while (waitMs > 0n && !timer.expired && !call.isEnded && !condition()) await this.#changed.wait();
    timer.stop();
  }

  #queue(ref: StreamRef | undefined, name: string): MemoryQueue {
    const { queues } = this.stream(ref);
    const queue = queues.get(name) ?? new MemoryQueue();
    queues.set(name, queue);
    queue.fill(this.stream(ref));
    return queue;
  }

  /** Applies a queue's filter to its waiting events, and returns those whose delivery time has come. */
  #dueEvents(ref: StreamRef | undefined, name: string) {
    const [found, queue] = [this.stream(ref), this.#queue(ref, name)];
    const matches = this.#predicate(queue.filter);
    queue.waiting = queue.waiting.filter((entry) => {
      const result = found.evaluate(matches, entry);
      if (typeof result !== 'boolean') this.#deadLetter(ref, name, queue, entry);
      return result === true;
    });
    return queue.waiting.filter((entry) => this.#timeUntilDue(entry) <= 0);
  }

  #timeUntilDue(entry: Entry): number {
    return deliveryTimeOf(entry) - Date.now() - this.#clockOffsetMs;
  }

  #deadLetter(ref: StreamRef | undefined, group: string, queue: MemoryQueue, entry: Entry): void {
    queue.dead.push(entry);
    const name = queue.deadLetters || `${ref?.stream ?? ''}.${group.replaceAll('.', '_')}.dead`;
    const { key = null, value = null, timestampMs } = entry.event;
    const dead = this.streams.get(name) ?? this.createStream(name, { partitions: 1 });
    dead.append(0, [{ key, value, headers: [], timestamp: Number(timestampMs) }]);
  }

  #predicate(filter: string): Predicate | undefined {
    if (!filter || this.filters.has(filter)) return this.filters.get(filter);
    const message = `the in-memory bus cannot evaluate the filter ${filter}; call defineFilter with it first`;
    throw new MeridianError('INVALID_ARGUMENT', message);
  }

  /** Returns the events that a group or queue has not processed. */
  #backlog(ref: StreamRef | undefined, name: string): Entry[] {
    const found = this.stream(ref);
    const group = found.groups.get(name);
    if (group) return found.entriesFrom(group.committed);
    if (!found.queues.has(name)) throw new MeridianError('GROUP_NOT_FOUND', `group ${name} does not exist`);
    const { waiting, leased } = this.#queue(ref, name);
    return [...waiting, ...leased.values()];
  }

  #schemaId(schema: SchemaDefinition | undefined): { version: { id: number } } {
    if (schema && !this.#schemas.some(({ text }) => text === schema.text)) this.#schemas.push(schema);
    return { version: { id: this.#schemas.findIndex(({ text }) => text === schema?.text) + 1 } };
  }

  readonly #handlers: AllHandlers = {
    whoAmI: (_, call) => call.send({ tenant: 'default' }),
    getTopology: (_, call) => call.send({ node: 1, region: REGION, supportedFeatureLevel: 14 }),
    createStream: ({ stream, settings }, call) =>
      call.send({ stream: this.createStream(stream?.stream ?? '', settings).row }),
    getStream: ({ stream }, call) => call.send({ stream: this.stream(stream).row }),
    listStreams: (_, call) => call.send({ streams: [...this.streams.values()].map(({ row }) => row) }),
    updateStream: ({ stream, settings }, call) => {
      const found = this.stream(stream);
      inRange('partition count', settings?.partitions ?? 0, found.partitions, 1024, 'BAD_PARTITION_COUNT');
      if (settings?.home) throw new MeridianError('INVALID_ARGUMENT', "an update cannot change the stream's home");
      found.row = { ...found.row, settings: settings && { ...settings, home: found.row.settings?.home } };
      call.send({ stream: found.row });
    },
    deleteStream: ({ stream }, call) => {
      this.streams.delete(this.stream(stream).row.name?.stream ?? '');
      call.send({});
    },
    lookupSchema: ({ schema }, call) => call.send(this.#schemaId(schema)),
    getSchema: ({ id }, call) => {
      const details = { registry_code: '40403' };
      if (!this.#schemas[id - 1])
        throw new MeridianError('INVALID_ARGUMENT', `schema ${id} does not exist`, { details });
      call.send({ id, schema: this.#schemas[id - 1] });
    },
    initProducer: (_, call) => call.send({ id: ++this.#lastId }),
    awaitDurable: (_, call) => call.send({ position: { regions: [REGION] } }),

    publishBatches: ({ requestId, stream, streamId, partition, partitions, batch, batchWithDeliveryTimes }, call) => {
      try {
        const found = this.stream(stream, streamId);
        if (this.publishError) throw new MeridianError(this.publishError.reason, this.publishError.message);
        if (partitions > 0 && partitions < found.partitions) {
          throw new MeridianError('PARTITIONS_CHANGED', 'partitions were added', {
            details: { partitions: String(found.partitions) },
          });
        }
        const records = readRecords(Buffer.from(batch.length > 0 ? batch : batchWithDeliveryTimes));
        const first = { lane: found.lane(partition), offset: found.append(partition, records), regions: [REGION] };
        call.send({ requestId, result: { case: 'published', value: { first, events: records.length } } });
      } catch (cause) {
        const { reason, message, details } = asMeridianError(cause);
        call.send({ requestId, result: { case: 'error', value: { reason, message, metadata: details } } });
      }
    },

    publishOnce: ({ stream, streamId, events }, call) => {
      const found = this.stream(stream, streamId);
      if (this.publishError) throw new MeridianError(this.publishError.reason, this.publishError.message);
      const results = events.map(({ idempotencyKey, event = create(EventSchema) }) => {
        try {
          const { lane, offset, duplicate } = found.appendOnce(idempotencyKey, event);
          return { result: { case: 'position' as const, value: { lane, offset, regions: [REGION] } }, duplicate };
        } catch (cause) {
          const { reason, message, details } = asMeridianError(cause);
          return { result: { case: 'error' as const, value: { reason, message, metadata: details } } };
        }
      });
      call.send({ results });
    },

    checkFilter: ({ filter }, call) => {
      this.#predicate(filter);
      call.send({});
    },
    subscribe: async ({ request: { case: kind, value: start } }, call) => {
      if (kind !== 'start' && kind !== 'filteredStart') return;
      const matches = this.#predicate(start.filter);
      const { row } = this.stream(start.stream, start.streamId);
      const position = this.stream(start.stream).positionOf(start.from);
      const started = { streamId: row.id, cursor: position.encode(), filtered: matches !== undefined };
      call.send({ response: { case: 'started', value: started } });
      const isSelected = (partition: number) =>
        start.onlyPartitions.length === 0 || start.onlyPartitions.includes(partition);
      for (let seen = 0n; !call.isEnded;) {
        const found = this.stream(start.stream, row.id);
        for (const [key, next] of found.start.offsets) {
          const value = { lane: found.lane(partitionOf(key)), first: position.get(key), next, reason: 'trimmed' };
          if (isSelected(partitionOf(key)) && value.first < next) call.send({ response: { case: 'gap', value } });
        }
        for (const { partition, event, hlc } of found.entriesAfter(seen)) {
          if (!isSelected(partition)) continue;
          if (event.offset < position.get(keyOf(partition)) || event.timestampMs < (start.notBeforeMs ?? 0n)) continue;
          const result = found.evaluate(matches, { partition, event, hlc });
          if (typeof result !== 'boolean') {
            const value = { lane: found.lane(partition), offsets: [event.offset], ...result };
            call.send({ response: { case: 'filterFailure', value } });
          }
          if (result !== true) continue;
          const value = { lane: found.lane(partition), hlc, events: [event], streamOffsetDelta: row.home && 0n };
          call.send({ response: { case: 'events', value } });
        }
        seen = found.lastHlc;
        for (const [key, next] of found.end.offsets) position.advance(key, next);
        call.send({ response: { case: 'mark', value: { cursor: found.end.encode(), caughtUp: true } } });
        await this.#until(() => this.stream(start.stream, row.id).lastHlc > seen, 25_000n, call);
      }
    },

    heartbeat: async (request, call) => {
      const found = this.stream(request.stream);
      const group =
        found.groups.get(request.group) ?? new MemoryGroup(found.positionOf(request.start?.from), request.filter);
      if (request.filter && request.filter !== group.filter) {
        throw new MeridianError('INVALID_ARGUMENT', `group ${request.group} has another filter; omit the filter`);
      }
      found.groups.set(request.group, group);
      group.heartbeat(request, found);
      await this.#until(() => group.generation !== request.generation, request.waitMs, call);
      const assignment = { partitions: group.assignmentOf(request.member), cursor: group.committed.encode() };
      call.send({
        streamId: found.row.id,
        streamPartitions: found.partitions,
        generation: group.generation,
        filter: group.filter,
        ...assignment,
      });
    },
    commit: ({ stream, group, holds, cursor }, call) =>
      call.send({ lost: this.stream(stream).groups.get(group)?.commit(holds, Position.decode(cursor)) }),
    getGroup: ({ stream, group }, call) => {
      const lag = { events: BigInt(this.#backlog(stream, group).length) };
      const queue = this.stream(stream).queues.get(group);
      const settings = queue && { maxTries: queue.maxTries, deadLetters: queue.deadLetters };
      const filter = (queue ?? this.stream(stream).groups.get(group))?.filter;
      call.send({ group: { stream, group, lag, queue: settings, filter } });
    },
    resetGroup: ({ stream, group: name, to, dryRun }, call) => {
      const [found, before] = [this.stream(stream), new Set(this.#backlog(stream, name).map(({ hlc }) => hlc))];
      const [group, queue, position] = [found.groups.get(name), found.queues.get(name), found.positionOf(to?.from)];
      const isInUse = Boolean(group?.members.length ?? queue?.leased.size);
      if (isInUse && !dryRun) throw new MeridianError('GROUP_IN_USE', `group ${name} has members`);
      const after = found.entriesFrom(position);
      const again = after.filter(({ hlc }) => !before.has(hlc)).length;
      if (group && !dryRun) group.committed = position;
      if (queue && !dryRun) queue.waiting = after.map((entry) => ({ ...entry, tries: 0 }));
      call.send({ again: BigInt(again), skipped: BigInt(before.size + again - after.length) });
    },

    redrive: ({ stream, group, maxEvents }, call) => {
      const queue = this.stream(stream).queues.get(group);
      if (!queue) throw new MeridianError('GROUP_NOT_FOUND', `queue ${group} does not exist`);
      const entries = queue.dead.splice(0, maxEvents || Infinity);
      queue.add(entries);
      call.send({ redriven: entries.length });
    },
    putQueue: ({ stream, group, settings, filter }, call) => {
      if (this.stream(stream).groups.has(group)) {
        throw new MeridianError('INVALID_ARGUMENT', `${group} is a consumer group; give the queue another name`);
      }
      const queue = this.#queue(stream, group);
      [queue.maxTries, queue.deadLetters] = [settings?.maxTries ? settings.maxTries : 5, settings?.deadLetters ?? ''];
      queue.filter = filter ?? queue.filter;
      call.send({});
    },
    receive: async ({ stream, group, maxEvents, waitMs, leaseMs }, call) => {
      const queue = this.#queue(stream, group);
      // A change of the waiting events ends the poll, so that the next one ends at the earliest delivery time.
      const isDue = this.#dueEvents(stream, group).length > 0;
      const count = queue.waiting.length;
      const pollMs = queue.waiting.reduce((ms, entry) => Math.min(ms, this.#timeUntilDue(entry)), Number(waitMs));
      const hasChanged = () => this.#dueEvents(stream, group).length > 0 || queue.waiting.length !== count;
      if (!isDue) await this.#until(hasChanged, BigInt(pollMs), call);
      const due = new Set(this.#dueEvents(stream, group).slice(0, call.isEnded ? 0 : maxEvents));
      queue.waiting = queue.waiting.filter((entry) => !due.has(entry));
      const events = [...due].map((entry) => {
        const { partition, event, hlc, tries } = entry;
        const lease = randomUUID();
        queue.leased.set(lease, entry);
        return {
          lease: Buffer.from(lease),
          lane: this.stream(stream).lane(partition),
          hlc,
          event,
          tries: tries + 1,
          leaseMs: leaseMs || 30_000n,
        };
      });
      call.send({ events, region: REGION });
    },
    settle: ({ stream, group, settlements }, call) => {
      const queue = this.#queue(stream, group);
      for (const { lease, outcome } of settlements.filter(({ outcome }) => outcome.case !== 'extendMs')) {
        const entry = queue.leased.get(Buffer.from(lease).toString());
        queue.leased.delete(Buffer.from(lease).toString());
        if (!entry || outcome.case === 'done') continue;
        if (outcome.case === 'giveBack' && (outcome.value.untried || ++entry.tries < queue.maxTries)) {
          queue.waiting.push(entry);
          continue;
        }
        this.#deadLetter(stream, group, queue, entry);
      }
      call.send({ leases: settlements.map(() => ({})) });
    },
  };
}
