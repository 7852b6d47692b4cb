import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  GetQueuedEventResponse_State as At,
  GetQueuedEventResponseSchema,
} from '../../gen/meridian/v1/queues_pb';
import { describeQueuedEvent, formatPosition, laneOf, parsePosition } from './queued-event';

const REGIONS = [
  { id: 1, name: 'us' },
  { id: 2, name: 'eu' },
];
const NOW = 1_766_547_102_000;
const nameOf = (region: number) => REGIONS[region - 1]?.name ?? '?';

test('parses a position in CLI syntax or from a copied event', () => {
  for (const text of ['3/us/17', '0/eu@2/0']) {
    const position = parsePosition(` ${text} `);
    expect(position && formatPosition(position)).toBe(text);
  }
  const row = '{"partition":3,"origin":"us","incarnation":2,"offset":17,"key":null,"value":"{}"}';
  expect(parsePosition(row)).toEqual({ partition: 3, region: 'us', incarnation: 2, offset: 17n });
  for (const bad of [
    '',
    '17',
    '3/17',
    '3/us/x',
    'us/3/17',
    '3//17',
    '3/us@/17',
    '{}',
    '{',
    '{"partition":1}',
  ])
    expect(parsePosition(bad), bad).toBeUndefined();
});

test('resolves a dead letter to its original event', () => {
  const headers = [
    { name: 'meridian-dead-lane', value: '9/3/2/1' },
    { name: 'meridian-dead-offset', value: '17' },
  ];
  const position = parsePosition(JSON.stringify({ partition: 0, origin: 'us', offset: 5, headers }));
  expect(position?.offset).toBe(17n);
  expect(position && laneOf(position, REGIONS)).toEqual({
    partition: 3,
    origin: { region: 2, incarnation: 1 },
  });
  expect(laneOf({ partition: 0, region: 'ap', incarnation: 1, offset: 0n }, REGIONS)).toBeUndefined();
});

test('describes each state of a queued event', () => {
  const lane = { partition: 3, origin: { region: 1, incarnation: 1 } };
  const soon = BigInt(NOW) + 12_000n;
  for (const [response, reported] of [
    [{ state: At.WAITING }, 'Waiting for a worker.'],
    [
      { state: At.WAITING, tries: 1, reason: 'no mail' },
      'Waiting for a worker: 1 attempt failed (reason: no mail).',
    ],
    [
      { state: At.LEASED, worker: 'mails-0', tries: 2, untilMs: soon },
      'Leased to mails-0 for attempt 2. The lease expires in 12 s.',
    ],
    [{ state: At.DELAYED, untilMs: soon }, 'Delayed. The first delivery is due in 12 s.'],
    [
      { state: At.DELAYED, untilMs: 5n, tries: 1 },
      'The next attempt is due at any moment: 1 attempt failed (no reason given).',
    ],
    [
      { state: At.BEHIND_KEY, behind: 16n, behindLane: lane },
      'Waiting for event 3/us/16, which has the same key and is not yet acknowledged.',
    ],
    [{ state: At.DONE, tries: 1 }, 'Acknowledged. The event will not be redelivered.'],
    [
      { state: At.DEAD, tries: 5, reason: 'no mail' },
      'In the dead-letter queue: 5 attempts failed (last reason: no mail).',
    ],
    [{ state: At.DEAD, reason: 'no JSON' }, 'In the dead-letter queue: no JSON.'],
    [{ state: At.NO_EVENT, reason: 'it was aborted' }, 'Not delivered: it was aborted.'],
    [{ state: At.BEHIND_TRANSACTION }, 'Waiting for an open transaction to end.'],
  ] as const) {
    expect(describeQueuedEvent(create(GetQueuedEventResponseSchema, response), nameOf, NOW).text).toBe(
      reported,
    );
  }
  expect(describeQueuedEvent(create(GetQueuedEventResponseSchema), nameOf, NOW).tone).toBe('unknown');
});
