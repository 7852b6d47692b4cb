// Drives the client from JSON lines, as specified in services/sdk/conformance/README.md.

import { once } from 'node:events';
import { createInterface } from 'node:readline';
import {
  type Client,
  type Compression,
  connect,
  type ConsumedEvent,
  type FilterFailure,
  type GapPolicy,
  type GroupConsumer,
  type GroupEvent,
  type Job,
  MeridianError,
  type Publisher,
  PublishError,
  RejectJob,
} from '../src/index.js';

type Hex = string | null;

interface Command {
  op: string;
  id: string;
  stream: string;
  endpoints: string[][];
  ca_file?: string;
  api_key_file?: string;
  compression?: Compression;
  repeat_elsewhere?: boolean;
  regions?: number;
  n: number;
  key: Hex;
  value: Hex;
  headers?: [string, Hex][];
  partition?: number;
  time_ms?: number;
  idempotency_key?: string;
  deliver_at_ms?: number;
  filter?: string;
  from?: 'start' | 'end' | 'time' | 'cursor';
  cursor?: string;
  until_caught_up?: boolean;
  group: string;
  session_ms?: number;
  global?: boolean;
  concurrency?: number;
  outcome: string;
  client?: string;
  on_gap?: GapPolicy | 'default';
  manual_commit?: boolean;
  poll_ms?: number;
  max_handling_ms?: number;
  outage_ms?: number;
  when_overdue?: 'return' | 'hang';
  ms: number;
  call: 'ensure_stream' | 'put_queue' | 'redrive' | 'group_lag' | 'reset_group';
  timeout_ms?: number;
  partitions?: number;
  retention_ms?: number;
  max_tries?: number;
}

const fromHex = (hex: Hex) => (hex === null ? null : Buffer.from(hex, 'hex'));
const toHex = (data: Buffer | null) => data?.toString('hex') ?? null;
const describe = (error: unknown) => ({
  reason: error instanceof MeridianError ? error.reason : '',
  message: String(error),
});

const sharedClients = new Map<string, Promise<Client>>();

class Actor {
  readonly #stop = new AbortController();
  readonly #handling = new Map<number, (outcome: string) => void>();
  readonly #jobs = new Map<number, Job>();
  #publisher: Publisher | undefined;
  #member: GroupConsumer | undefined;
  #deliveries = 0;

  constructor(private readonly spec: Command) {}

  async run(): Promise<void> {
    const { endpoints, ca_file: caFile, api_key_file: apiKeyFile, client: name } = this.spec;
    const open = () => connect({ endpoints: endpoints.flat(), caFile, apiKeyFile });
    try {
      if (name === undefined) {
        await using client = await open();
        await this.#use(client);
      } else {
        if (!sharedClients.has(name)) sharedClients.set(name, open());
        await this.#use(await sharedClients.get(name)!);
      }
    } catch (error) {
      const isCodec = error instanceof MeridianError && error.message.startsWith('unsupported compression');
      return this.#report('closed', { ...describe(error), ...(isCodec && { reason: 'UNSUPPORTED_CODEC' }) });
    }
    this.#report('closed');
  }

  handle(command: Command): void {
    const { op, n, key, value, headers = [], partition, time_ms: timestamp, outcome, ms } = command;
    if (op === 'close') this.#stop.abort();
    if (op === 'finish') this.#handling.get(n)?.(outcome);
    if (op === 'extend') this.#jobs.get(n)?.extend(ms);
    if (op === 'resume') this.#member?.resume();
    if (op === 'flush') void this.#publisher?.flush().then(() => this.#report('flushed'));
    if (op !== 'send') return;
    const pairs = headers.map(([name, data]) => [name, fromHex(data)] as const);
    const { idempotency_key: idempotencyKey, deliver_at_ms: deliverAtMs } = command;
    const deliverAt = deliverAtMs === undefined ? undefined : new Date(deliverAtMs);
    const event = { key: fromHex(key), value: fromHex(value), headers: pairs, partition, timestamp };
    this.#publisher?.publish({ ...event, idempotencyKey, deliverAt }).then(
      ({ lane, offset, duplicate }) =>
        this.#report('ack', { n, region: lane.region, partition: lane.partition, offset: String(offset), duplicate }),
      (error: unknown) =>
        this.#report('nack', {
          n,
          may_be_stored: error instanceof PublishError && error.mayBeStored,
          ...describe(error),
        }),
    );
  }

  async #use(client: Client): Promise<void> {
    const { spec } = this;
    const { signal } = this.#stop;
    const { on_gap: policy, outage_ms: retryTimeoutMs } = spec;
    const gaps = policy
      ? { gapPolicy: policy === 'default' ? undefined : policy }
      : { onGap: () => this.#report('gap') };
    const onFilterFailure = ({ lane: { region, partition }, offsets, reason: message }: FilterFailure) =>
      this.#report('filter_failure', { region, partition, offsets: offsets.map(String), message });
    const filtering = { filter: spec.filter, onFilterFailure };
    if (spec.op === 'publisher') {
      const { compression, regions, repeat_elsewhere: repeatElsewhere } = spec;
      this.#publisher = await client.publisher(spec.stream, { compression, regions, repeatElsewhere });
      this.#report('ready');
      if (!signal.aborted) await once(signal, 'abort');
      if (spec.client !== undefined) await this.#publisher.close();
    } else if (spec.op === 'consumer') {
      const from =
        spec.from === 'time' ? new Date(spec.time_ms!) : spec.from === 'cursor' ? { cursor: spec.cursor } : spec.from;
      const consumer = client.consumer(spec.stream, {
        from,
        untilCaughtUp: spec.until_caught_up,
        ...gaps,
        ...filtering,
        retryTimeoutMs,
        signal,
      });
      for await (const event of consumer) this.#reportEvent(event, { cursor: consumer.cursor });
    } else if (spec.op === 'group') {
      await using member = client.groupConsumer(spec.stream, spec.group, {
        sessionTimeoutMs: spec.session_ms,
        scope: spec.global ? 'global' : undefined,
        manualCommit: spec.manual_commit,
        ...gaps,
        ...filtering,
      });
      this.#member = member;
      if (signal.aborted) return;
      signal.addEventListener('abort', () => void (spec.client === undefined ? client : member).close());
      await this.#read(member);
    } else if (spec.op === 'worker') {
      const limits = { concurrency: spec.concurrency, maxHandlingMs: spec.max_handling_ms, retryTimeoutMs };
      await client.work(spec.stream, spec.group, (job) => this.#work(job), {
        ...limits,
        signal,
        onError: () => undefined,
      });
    } else {
      this.#report('result', await this.#administer(client));
    }
  }

  async #read(member: GroupConsumer): Promise<void> {
    const timeoutMs = this.spec.poll_ms;
    if (timeoutMs === undefined) {
      for await (const event of member) if (!(await this.#process(member, event))) return;
      return;
    }
    for (;;) {
      const event = await member.receive({ timeoutMs });
      if (member.isClosed || (event && !(await this.#process(member, event)))) return;
      if (!event) this.#report('idle');
    }
  }

  /** Returns false if the event has failed. To a `for await` loop, leaving and throwing are the same. */
  async #process(member: GroupConsumer, event: GroupEvent): Promise<boolean> {
    const outcome = await this.#deliver(++this.#deliveries, event, { may_be_repeated: event.mayBeRepeated });
    if (outcome === 'commit') await member.commitEvent(event);
    if (outcome === 'pause') member.pause();
    return outcome !== 'fail';
  }

  async #work(job: Job): Promise<void> {
    const n = ++this.#deliveries;
    this.#jobs.set(n, job);
    if (this.spec.when_overdue === 'return') job.signal.addEventListener('abort', () => this.#handling.get(n)?.('ok'));
    const outcome = await this.#deliver(n, job, { tries: job.tries });
    this.#jobs.delete(n);
    if (outcome !== 'ok') throw outcome === 'reject' ? new RejectJob('rejected') : new Error('failed');
  }

  async #administer({ admin }: Client): Promise<object> {
    const { call, stream, group, partitions, retention_ms: retention, max_tries: maxTries } = this.spec;
    const options = { timeoutMs: this.spec.timeout_ms };
    if (call === 'ensure_stream') {
      const settings = { partitions, retentionMs: retention === undefined ? undefined : BigInt(retention) };
      return { partitions: (await admin.ensureStream(stream, settings, options)).settings?.partitions };
    }
    if (call === 'redrive') return { count: (await admin.redrive(stream, group, options)).redriven };
    if (call === 'group_lag') return { lag: Number((await admin.groupLag(stream, group, options)).events) };
    if (call === 'put_queue')
      await admin.putQueue(stream, group, { maxTries }, { ...options, filter: this.spec.filter });
    else await admin.resetGroup(stream, group, 'start', options);
    return {};
  }

  /** Reports an event, and resolves to the outcome of its `finish`. */
  async #deliver(n: number, event: ConsumedEvent, fields: object): Promise<string> {
    this.#reportEvent(event, { n, ...fields });
    const outcome = await new Promise<string>((resolve) => this.#handling.set(n, resolve));
    this.#handling.delete(n);
    return outcome;
  }

  #reportEvent({ lane, offset, key, value, headers, timestamp }: ConsumedEvent, fields: object): void {
    const position = { region: lane.region, partition: lane.partition, offset: String(offset) };
    const pairs = headers.map(([name, data]) => [name, toHex(data)]);
    this.#report('event', {
      ...position,
      key: toHex(key),
      value: toHex(value),
      headers: pairs,
      time_ms: timestamp,
      ...fields,
    });
  }

  #report(op: string, fields: object = {}): void {
    console.log(JSON.stringify({ op, id: this.spec.id, ...fields }));
  }
}

const actors = new Map<string, Actor>();
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line) as Command;
  if (['publisher', 'consumer', 'group', 'worker', 'admin'].includes(command.op)) {
    const actor = new Actor(command);
    actors.set(command.id, actor);
    void actor.run();
  } else actors.get(command.id)?.handle(command);
}
process.exit();
