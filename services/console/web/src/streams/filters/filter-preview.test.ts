import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { createRouterTransport } from '@connectrpc/connect';
import { expect, test } from 'vitest';
import { ClusterService } from '../../gen/meridian/v1/cluster_pb';
import { EventService, SubscribeResponseSchema } from '../../gen/meridian/v1/events_pb';
import {
  SearchProgress_End as End,
  type SearchEventsRequest,
  SearchEventsResponseSchema,
  type SearchProgressSchema,
  SearchService,
} from '../../gen/meridian/v1/search_pb';
import { INITIAL_SEARCH } from '../events/search-state';
import { decodeCursor } from '../trim/cursor';
import { previewFilter, previewSummary, previewWarnings } from './filter-preview';

const FILTER = 'value.amount > 100';
const lane = { partition: 0 };
const events = [{ offset: 950n }, { offset: 999n }];

/** Previews `FILTER` on a lane of 1,000 events. The search finds two, and ends with `progress`. */
async function preview(progress: MessageInitShape<typeof SearchProgressSchema>) {
  const requests: SearchEventsRequest[] = [];
  const transport = createRouterTransport(({ rpc }) => {
    rpc(ClusterService.method.listLanes, () => ({ streamId: 1n, lanes: [{ lane, end: 1000n }] }));
    rpc(EventService.method.read, async function* () {
      yield create(SubscribeResponseSchema, { response: { case: 'events', value: { lane, events } } });
      yield create(SubscribeResponseSchema, { response: { case: 'mark', value: { caughtUp: true } } });
    });
    rpc(SearchService.method.searchEvents, async function* (request) {
      requests.push(request);
      yield create(SearchEventsResponseSchema, { response: { case: 'matches', value: { lane, events } } });
      yield create(SearchEventsResponseSchema, { response: { case: 'progress', value: progress } });
    });
  });
  const stream = { tenant: 'default', stream: 's' };
  const state = await previewFilter(transport, stream, FILTER, String, new AbortController().signal);
  return { state, requests };
}

test('tests the filter on the latest events', async () => {
  const { state, requests } = await preview({ filtered: true, scannedEvents: 100n, end: End.COMPLETE });
  expect(requests.map(({ filter, cursor }) => [filter, decodeCursor(cursor).get(0n)])).toEqual([
    [FILTER, 900n],
  ]);
  expect(previewSummary(state)).toBe('The filter matches 2 of 100 recent events.');
  expect(previewWarnings(state)).toEqual([]);
});

test('does not show the matches of a node that ignores the filter', async () => {
  await expect(preview({ scannedEvents: 100n, end: End.COMPLETE })).rejects.toThrow('older than 0.4.0');
});

test('reports evaluation failures, and escapes their reason', async () => {
  const { state } = await preview({
    filtered: true,
    undecodableEvents: 3n,
    firstDecodeError: '0/us/7: \u202enot JSON',
    end: End.COMPLETE,
  });
  expect(previewWarnings(state)).toEqual([
    expect.stringMatching(/evaluated on 3 events\..* 0\/us\/7: \\u\{202e\}not JSON\.$/),
  ]);
});

test('distinguishes an empty stream from events that could not be tested', () => {
  expect(previewSummary({ ...INITIAL_SEARCH, end: End.COMPLETE })).toContain('has no events');
  const blocked = { ...INITIAL_SEARCH, end: End.BLOCKED, unsearched: 5n };
  expect(previewSummary(blocked)).toBe('The filter matches 0 of 0 recent events.');
  expect(previewWarnings(blocked)).toEqual([
    '5 events could not be read.',
    expect.stringContaining('not tested'),
  ]);
});
