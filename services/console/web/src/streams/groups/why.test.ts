import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  GetQueuedEventResponse_State as At,
  GetQueuedEventResponseSchema,
} from '../../gen/meridian/v1/queues_pb';
import { laneOf, parsePlace, placeText, whyText } from './why';

const REGIONS = [
  { id: 1, name: 'us' },
  { id: 2, name: 'eu' },
];
const NOW = 1_766_547_102_000;
const nameOf = (region: number) => REGIONS[region - 1]?.name ?? '?';

test('an event is named as the command names it, or by what was copied of it', () => {
  for (const text of ['3/us/17', '0/eu@2/0']) {
    const place = parsePlace(` ${text} `);
    expect(place && placeText(place)).toBe(text);
  }
  const row = '{"partition":3,"origin":"us","incarnation":2,"offset":17,"key":null,"value":"{}"}';
  expect(parsePlace(row)).toEqual({ partition: 3, region: 'us', incarnation: 2, offset: 17n });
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
    expect(parsePlace(bad), bad).toBeUndefined();
});

test('a dead letter leads to the event that it was', () => {
  const headers = [
    { name: 'meridian-dead-lane', value: '9/3/2/1' },
    { name: 'meridian-dead-offset', value: '17' },
  ];
  const place = parsePlace(JSON.stringify({ partition: 0, origin: 'us', offset: 5, headers }));
  expect(place?.offset).toBe(17n);
  expect(place && laneOf(place, REGIONS)).toEqual({ partition: 3, origin: { region: 2, incarnation: 1 } });
  expect(laneOf({ partition: 0, region: 'ap', incarnation: 1, offset: 0n }, REGIONS)).toBeUndefined();
});

test('where an event is, and why, is told in a sentence', () => {
  const lane = { partition: 3, origin: { region: 1, incarnation: 1 } };
  const soon = BigInt(NOW) + 12_000n;
  for (const [answer, said] of [
    [{ state: At.WAITING }, 'It waits for a worker.'],
    [
      { state: At.WAITING, tries: 1, reason: 'no mail' },
      'It waits for a worker: 1 try failed, because: no mail.',
    ],
    [
      { state: At.LEASED, worker: 'mails-0', tries: 2, untilMs: soon },
      'mails-0 has it, for try 2. The lease ends in 12 s.',
    ],
    [{ state: At.DELAYED, untilMs: soon }, 'It is delayed, and handed out for the first time in 12 s.'],
    [
      { state: At.DELAYED, untilMs: 5n, tries: 1 },
      'It is tried again at any moment: 1 try failed, and no reason was given.',
    ],
    [
      { state: At.BEHIND_KEY, behind: 16n, behindLane: lane },
      'It waits for event 3/us/16 of its key, which is not done yet.',
    ],
    [{ state: At.DONE, tries: 1 }, 'It is done, and does not come again.'],
    [
      { state: At.DEAD, tries: 5, reason: 'no mail' },
      'It is in the dead letters: 5 tries failed, the last because: no mail.',
    ],
    [{ state: At.DEAD, reason: 'no JSON' }, 'It is in the dead letters: no JSON.'],
    [{ state: At.NO_EVENT, reason: 'it was aborted' }, 'It is not handed out: it was aborted.'],
    [{ state: At.BEHIND_TRANSACTION }, 'It waits for the end of an open transaction.'],
  ] as const) {
    expect(whyText(create(GetQueuedEventResponseSchema, answer), nameOf, NOW).text).toBe(said);
  }
  expect(whyText(create(GetQueuedEventResponseSchema), nameOf, NOW).tone).toBe('unknown');
});
