// Propagates W3C trace context through event headers, if the application has installed @opentelemetry/api.

import type * as OpenTelemetry from '@opentelemetry/api';
import { type EventRecord, type Header, header } from './event.js';

const TRACEPARENT = /^(?!ff)[\da-f]{2}-(?!0{32})([\da-f]{32})-(?!0{16})([\da-f]{16})-([\da-f]{2})(?:-|$)/;
const PARENT_NAME = Buffer.from('traceparent');

let api: typeof OpenTelemetry | undefined;

/** The span that published an event. It can be used as an OpenTelemetry `SpanContext`. */
export interface RemoteSpan {
  traceId: string;
  spanId: string;
  traceFlags: number;
  isRemote: true;
}

export async function loadTracing(): Promise<void> {
  api ??= await import('@opentelemetry/api').catch(() => undefined);
}

/** Adds the active span to an event, unless the event already has a `traceparent` header. */
export function injectTrace({ headers }: EventRecord): void {
  const span = api?.trace.getSpanContext(api.context.active());
  if (!span || !api?.isSpanContextValid(span) || headers.some(([name]) => PARENT_NAME.equals(name))) return;
  const flags = span.traceFlags.toString(16).padStart(2, '0');
  headers.push([PARENT_NAME, Buffer.from(`00-${span.traceId}-${span.spanId}-${flags}`)]);
  const state = span.traceState?.serialize();
  if (state) headers.push([Buffer.from('tracestate'), Buffer.from(state)]);
}

/** Returns the span that published an event, or `undefined` if the event has no valid `traceparent` header. */
export function spanOf(event: { readonly headers: Header[] }): RemoteSpan | undefined {
  const [, traceId, spanId, flags] = TRACEPARENT.exec(header(event, 'traceparent')?.toString() ?? '') ?? [];
  if (!traceId || !spanId || !flags) return undefined;
  // eslint-disable-next-line @typescript-eslint/no-deprecated -- The replacement would require OpenTelemetry's SDK.
  const traceState = api?.createTraceState(header(event, 'tracestate')?.toString());
  return { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true, ...(traceState && { traceState }) };
}

/** Runs a function with the event's span as the active OpenTelemetry context, so that new spans continue its trace. */
export function withTrace<T>(event: { readonly headers: Header[] }, run: () => T): T {
  const span = api && spanOf(event);
  return api && span ? api.context.with(api.trace.setSpanContext(api.context.active(), span), run) : run();
}
