import { readFileSync } from 'node:fs';
import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { numberedName } from '../cluster/node-names';
import {
  GetWorldResponseSchema,
  Link_Control,
  Link_State,
  WorldLink_State,
} from '../gen/meridian/v1/cluster_pb';
import { StalledTransaction_State } from '../gen/meridian/v1/common_pb';
import { GroupHealth, ListGroupStatsResponseSchema } from '../gen/meridian/v1/stats_pb';
import { clusterHealth, findProblems, type ProblemInputs } from './problems';

const RUNBOOK = readFileSync(new URL('../../../../../docs/operate/runbook.md', import.meta.url), 'utf8');
const US = { name: 'us', ageMs: 0n, atRisk: {} };
const EU = { ...US, name: 'eu' };
const LINK = { origin: 'us', region: 'eu', reportedBy: 'eu', state: WorldLink_State.LIVE };

function check(status: MessageInitShape<typeof GetWorldResponseSchema>, more: Partial<ProblemInputs> = {}) {
  const cluster = create(GetWorldResponseSchema, status);
  const inputs = { cluster, retained: new Map(), joining: [], nameOf: numberedName, ...more };
  const problems = findProblems(inputs);
  for (const { alert } of problems) expect(RUNBOOK).toContain(`\n## ${alert}\n`);
  return { problems, alerts: problems.map(({ alert }) => alert), health: clusterHealth(inputs, problems) };
}

test('a healthy cluster has no problems', () => {
  expect(check({ regions: [US, EU], links: [LINK] })).toMatchObject({
    problems: [],
    health: { tone: 'good', text: '2 regions healthy' },
  });
});

test('a failed region is one problem, which covers its nodes and links', () => {
  const failed = { ...EU, unreachable: 'timeout', nodes: [{ node: { id: 2, live: false } }] };
  const { problems, health } = check({
    regions: [US, failed],
    links: [{ ...LINK, state: WorldLink_State.UNREACHABLE }],
  });
  expect(problems).toMatchObject([{ title: 'Region eu is unreachable', alert: 'MeridianRegionOutOfReach' }]);
  expect(problems[0]?.detail).toContain('has stopped');
  expect(health).toEqual({ tone: 'bad', text: '1 problem' });
  expect(check({ regions: [US, failed], links: [LINK] }).problems[0]?.detail).toContain('still replicates');
});

test('a joining region that has not started is no problem, but a witness that is down is', () => {
  const regions = [US, { name: 'eu', unreachable: 'no nodes' }];
  const joining = ['eu'];
  expect(check({ regions }, { joining }).health).toEqual({ tone: 'busy', text: 'eu is joining' });
  expect(check({ regions, witnesses: [{ region: 'tie', live: false }] }, { joining })).toMatchObject({
    problems: [{ title: 'Witness tie is unreachable' }],
    health: { tone: 'bad' },
  });
});

test('old unmirrored events are a problem only if there is another region', () => {
  const atRisk = { ...US, atRisk: { events: 5n, oldestMs: 60_000n } };
  expect(check({ regions: [atRisk] }).alerts).toEqual([]);
  expect(check({ regions: [{ ...EU, atRisk: { unknownShards: 1 } }, atRisk] }).alerts).toEqual([
    'MeridianWouldLose',
    'MeridianLossUnknown',
  ]);
});

test('reports nodes, disks and missed events', () => {
  const nodes = [
    { node: { id: 1, live: false } },
    { node: { id: 2, live: true, unreached: [{ address: 'a:1' }] }, usage: { fullInMs: 1000n } },
  ];
  const retained = new Map([['us', { bytes: 9, limit: 10, missed: 3 }]]);
  expect(check({ regions: [{ ...US, nodes }] }, { retained }).alerts).toEqual([
    'MeridianNodeDown',
    'MeridianAddressUnreached',
    'MeridianDiskFills',
    'MeridianEventsMissed',
    'MeridianHoldsTooMuch',
  ]);
});

test('tells the faults of a link from the states that an operator chose', () => {
  const of = (link: object) => check({ regions: [US, EU], links: [{ ...LINK, ...link }] });
  const late = { state: Link_State.LIVE, known: true, backlog: { events: 9n, oldestMs: 90_000n } };
  expect(of({ state: WorldLink_State.STALLED }).alerts).toEqual(['MeridianLinkStalls']);
  expect(of({ state: WorldLink_State.FAULTED }).alerts).toEqual(['MeridianCopiesDiffer']);
  expect(of({ link: late }).alerts).toEqual(['MeridianFallsBehind']);
  expect(of({ link: late, caughtUpInMs: 5000n }).alerts).toEqual([]);
  expect(of({ link: { ...late, control: Link_Control.THROTTLED } }).alerts).toEqual([
    'MeridianLinkThrottled',
  ]);
  expect(of({ link: { ...late, control: Link_Control.PAUSED } })).toMatchObject({
    alerts: ['MeridianLinkPaused'],
    health: { tone: 'good', text: '2 regions healthy, 1 link paused' },
  });
  const { STALLED, SKIPPED, COMMITTED } = StalledTransaction_State;
  expect(
    of({ link: { transactions: [STALLED, SKIPPED, COMMITTED].map((state) => ({ state })) } }).alerts,
  ).toEqual(['MeridianTransactionStalled', 'MeridianSkippedTransactionCommitted']);
});

test('stalled groups are one problem, which names the group with the most lag', () => {
  const stream = { tenant: 'shop', stream: 'orders' };
  const groups = [{ stream, group: 'billing', health: GroupHealth.STALLED, lag: { events: 37_000n } }];
  const stalled = create(ListGroupStatsResponseSchema, { groups, total: 3n });
  expect(check({ regions: [US] }, { stalled }).problems).toMatchObject([
    {
      title: 'Consumers in tenant shop are stalled',
      detail:
        'billing on stream orders has no members and is 37,000 events behind. 2 others are stalled too.',
    },
  ]);
});
