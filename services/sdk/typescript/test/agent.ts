// Drives the client from JSON lines, as specified in services/sdk/conformance/README.md.

import { createInterface } from 'node:readline';
import {
  type Client,
  type Compression,
  connect,
  type ConsumedEvent,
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
  from?: 'start' | 'end' | 'time' | 'cursor';
  cursor?: string;
  until_caught_up?: boolean;
  group: string;
  session_ms?: number;
  global?: boolean;
  concurrency?: number;
  outcome: string;
}

const fromHex = (hex: Hex) => (hex === null ? null : Buffer.from(hex, 'hex'));
const toHex = (data: Buffer | null) => data?.toString('hex') ?? null;
const describe = (error: unknown) => ({
  reason: error instanceof MeridianError ? error.reason : '',
  message: String(error),
});

class Actor {
  readonly #stop = new AbortController();
  readonly #handling = new Map<number, (outcome: string) => void>();
  #publisher: Publisher | undefined;
  #deliveries = 0;

  constructor(private readonly spec: Command) {}

  async run(): Promise<void> {
    const { endpoints, ca_file: caFile, api_key_file: apiKeyFile } = this.spec;
    try {
      await using client = await connect({ endpoints: endpoints.flat(), caFile, apiKeyFile });
      await this.#use(client);
    } catch (error) {
      const isCodec = error instanceof MeridianError && error.message.startsWith('unsupported compression');
      return this.#report('closed', { ...describe(error), ...(isCodec && { reason: 'UNSUPPORTED_CODEC' }) });
    }
    this.#report('closed');
  }

  handle({ op, n, key, value, headers = [], partition, time_ms: timestamp, outcome }: Command): void {
    if (op === 'close') this.#stop.abort();
    if (op === 'finish') this.#handling.get(n)?.(outcome);
    if (op !== 'send') return;
    const pairs = headers.map(([name, data]) => [name, fromHex(data)] as const);
    this.#publisher?.publish({ key: fromHex(key), value: fromHex(value), headers: pairs, partition, timestamp }).then(
      ({ lane, offset }) =>
        this.#report('ack', { n, region: lane.region, partition: lane.partition, offset: String(offset) }),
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
    const onGap = () => this.#report('gap');
    if (spec.op === 'publisher') {
      const { compression, regions, repeat_elsewhere: repeatElsewhere } = spec;
      this.#publisher = await client.publisher(spec.stream, { compression, regions, repeatElsewhere });
      this.#report('ready');
      if (!signal.aborted) await new Promise((resolve) => signal.addEventListener('abort', resolve));
    } else if (spec.op === 'consumer') {
      const from =
        spec.from === 'time' ? new Date(spec.time_ms!) : spec.from === 'cursor' ? { cursor: spec.cursor } : spec.from;
      const consumer = client.consumer(spec.stream, { from, untilCaughtUp: spec.until_caught_up, onGap, signal });
      for await (const event of consumer) this.#reportEvent(event, { cursor: consumer.cursor });
    } else if (spec.op === 'group') {
      const options = {
        sessionTimeoutMs: spec.session_ms,
        scope: spec.global ? 'global' : undefined,
        onGap,
        signal,
      } as const;
      for await (const event of client.groupConsumer(spec.stream, spec.group, options)) {
        await this.#deliver(event, { may_be_repeated: event.mayBeRepeated });
      }
    } else {
      const options = { concurrency: spec.concurrency, signal, onError: () => undefined };
      await client.work(spec.stream, spec.group, (job) => this.#deliver(job, { tries: job.tries }), options);
    }
  }

  async #deliver(event: ConsumedEvent, fields: object): Promise<void> {
    const n = ++this.#deliveries;
    this.#reportEvent(event, { n, ...fields });
    const outcome = await new Promise((resolve) => this.#handling.set(n, resolve));
    this.#handling.delete(n);
    if (outcome !== 'ok') throw outcome === 'reject' ? new RejectJob('rejected') : new Error('failed');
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
  if (['publisher', 'consumer', 'group', 'worker'].includes(command.op)) {
    const actor = new Actor(command);
    actors.set(command.id, actor);
    void actor.run();
  } else actors.get(command.id)?.handle(command);
}
process.exit();
