// Makes one PublishOnce call.

import { asMeridianError, errorOfMessage, explainUnimplemented, protocolError } from '../errors.js';
import { asBuffer } from '../event.js';
import { type EventResult, EventService } from '../gen/meridian/v1/events_pb.js';
import type { Call, RequestOf } from '../net/call.js';
import { ackOf } from './delivery.js';
import type { Outcome, QueuedEvent } from './idempotent-queue.js';

export const { publishOnce } = EventService.method;

function messageOfEvent({ record: { key, value, headers, timestamp }, delivery, idempotencyKey }: QueuedEvent) {
  const event = {
    key: key ?? undefined,
    value: value ?? undefined,
    headers: headers.map(([name, data]) => ({ key: asBuffer(name)?.toString(), value: data ?? undefined })),
    timestampMs: BigInt(timestamp),
    partition: delivery.partition,
  };
  return { idempotencyKey, event };
}

function outcomeOf({ result, duplicate }: EventResult): Outcome {
  if (result.case === 'position') return { ...ackOf(result.value), duplicate };
  return result.case === 'error' ? errorOfMessage(result.value) : protocolError('the response has an empty result');
}

/** Returns the outcome of each event. If the call fails as a whole, its error is the outcome of all. */
export async function sendOnce(
  call: Call<typeof publishOnce>,
  request: Omit<RequestOf<typeof publishOnce>, '$typeName' | '$unknown' | 'events'>,
  events: QueuedEvent[],
): Promise<Outcome[]> {
  try {
    call.send({ ...request, events: events.map(messageOfEvent) });
    const { results } = await call.receive();
    if (results.length === events.length) return results.map(outcomeOf);
    throw protocolError(`the response has ${results.length} results for ${events.length} events`);
  } catch (cause) {
    const error = explainUnimplemented(asMeridianError(cause), 'idempotency keys');
    return events.map(() => error);
  }
}
