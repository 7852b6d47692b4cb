import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  AtRiskSchema,
  Link_Control,
  Link_State,
  type LinkSchema,
  SoleCopiesSchema,
  WorldLink_State,
  WorldLinkSchema,
} from '../gen/meridian/v1/cluster_pb';
import { dataAtRisk, explainDataAtRisk } from './data-at-risk';
import { countDownNodes, nodeState, pickRegionNode } from './node-state';
import { formatReplicationLag, linkState, replicationLag } from './replication-lag';

test('describes known and unknown data at risk', () => {
  const of = (risk: MessageInitShape<typeof AtRiskSchema>) =>
    dataAtRisk({ ...create(AtRiskSchema, risk), soleCopies: create(SoleCopiesSchema) });
  expect(dataAtRisk(undefined)).toMatchObject({ tone: 'unknown', summary: 'unknown' });
  expect(of({})).toEqual({ tone: 'good', summary: '0 events', details: '' });
  expect(of({ events: 7n, bytes: 70n, oldestMs: 2000n })).toEqual({
    tone: 'busy',
    summary: '7 events',
    details: '70 B, oldest published 2.0 s ago',
  });
  expect(of({ events: 7n, oldestMs: 60_000n }).tone).toBe('bad');
  expect(of({ events: 7n, ageUnknown: true }).details).toContain('age unknown');
  expect(of({ events: 7n, skippedEvents: 7n }).details).toContain('older than the history');
  expect(of({ unknownShards: 3 })).toEqual({
    tone: 'unknown',
    summary: 'unknown',
    details: 'no data for 3 shards',
  });
  expect(of({ events: 1n, unknownShards: 3 }).details).toContain('3 shards');
});

test('old unmirrored events are no fault in a cluster of one region', () => {
  const region = {
    unreachable: '',
    ageMs: 0n,
    atRisk: create(AtRiskSchema, { events: 7n, oldestMs: 60_000n, soleCopies: {} }),
  };
  expect(explainDataAtRisk(region, 1)).toMatchObject({ tone: 'quiet', summary: '7 events' });
  expect(explainDataAtRisk(region, 2).tone).toBe('bad');
  const inFlight = create(AtRiskSchema, { events: 7n, oldestMs: 100n, soleCopies: {} });
  expect(explainDataAtRisk({ ...region, atRisk: inFlight }, 2).tone).toBe('good');
});

test('says that nothing would be lost only if that is known', () => {
  const of = (risk: MessageInitShape<typeof AtRiskSchema>) =>
    explainDataAtRisk({ unreachable: '', ageMs: 0n, atRisk: create(AtRiskSchema, risk) }, 2);
  expect(of({ soleCopies: {} }).details).toBe('Nothing would be lost');
  expect(of({ soleCopies: { ageMs: 20_000n } }).details).toContain('; compared 20');
  expect(of({}).summary).toBe('unknown');
  expect(of({ soleCopies: { unknownShards: 1 } }).summary).toBe('unknown');
  expect(of({ soleCopies: { events: 7n, bytes: 70n } })).toEqual({
    tone: 'busy',
    summary: '7 events',
    details: '7 events (70 B) stored only in this region',
  });
  expect(of({ events: 2n, soleCopies: { events: 7n, unknownShards: 1 } }).summary).toBe('at least 9 events');
  expect(of({ events: 2n, skippedEvents: 2n, soleCopies: {} }).tone).toBe('busy');
});

test('shows no number for an unknown lag', () => {
  const of = (link: MessageInitShape<typeof LinkSchema> | undefined, reportedBy = 'eu') =>
    formatReplicationLag(
      replicationLag(
        create(WorldLinkSchema, { origin: 'us', region: 'eu', reportedBy, ...(link && { link }) }),
      ),
    );
  const backlog = { events: 7n, bytes: 70n, oldestMs: 1500n };
  expect(of(undefined)).toBe('lag unknown');
  expect(of({ backlog: {}, known: true })).toBe('up to date');
  expect(of({ backlog, known: true })).toBe('7 events behind');
  expect(of({ backlog, known: false })).toBe('at least 7 events behind');
  expect(of({ backlog, known: false }, 'us')).toBe('lag unknown');
  // Nodes of version 0.1.0 do not set `known`.
  expect(of({ backlog, state: Link_State.LIVE })).toBe('7 events behind');
  expect(of({ backlog, state: Link_State.CONNECTING })).toBe('at least 7 events behind');
});

test('a broken link with no backlog is not up to date', () => {
  const lag = { events: 0n, bytes: 0n, oldestMs: undefined, atLeast: 0n };
  expect(formatReplicationLag(lag, 'bad')).toBe('0 events waiting');
});

test('shows states of newer nodes as unknown', () => {
  const link = { region: 'eu', reportedBy: 'eu' };
  expect(linkState({ ...link, state: 99 as never })).toEqual({ word: 'unknown', tone: 'unknown' });
});

test('a paused link is a state, unless it also has a fault', () => {
  const paused = (state: WorldLink_State) =>
    linkState(
      create(WorldLinkSchema, { state, link: { state: Link_State.LIVE, control: Link_Control.PAUSED } }),
    );
  expect(paused(WorldLink_State.CATCHING_UP)).toEqual({ word: 'paused', tone: 'quiet' });
  expect(paused(WorldLink_State.UNREACHABLE).word).toBe('unreachable');
});

test('a mirror reported by its origin is named as unreachable', () => {
  const link = { region: 'eu', reportedBy: 'us' };
  expect(linkState({ ...link, state: WorldLink_State.UNSPECIFIED })).toEqual({
    word: 'eu unreachable',
    tone: 'bad',
  });
  expect(linkState({ ...link, state: WorldLink_State.UNREACHABLE }).word).toBe('unreachable');
});

test('derives one state per node and picks a live node for a region', () => {
  const node = (id: number, live?: boolean) => ({ id, region: 'us', joining: false, live }) as never;
  expect(nodeState(node(1, false))).toBe('dead');
  expect(nodeState({ joining: false, joined: true, live: true, draining: true, cutOff: false })).toBe(
    'draining',
  );
  const nodes = [node(1, false), node(2, true), node(3)].map((node) => ({ node }) as never);
  expect(countDownNodes(nodes)).toBe(1);
  expect(pickRegionNode([node(1, false), node(2, true), node(3, true)], 'us', 2)).toBe(3);
  expect(pickRegionNode([node(1, false), node(2, true)], 'us', 2)).toBe(2);
  expect(pickRegionNode([node(1, false)], 'us')).toBe(1);
  expect(pickRegionNode([], 'us')).toBeUndefined();
});
