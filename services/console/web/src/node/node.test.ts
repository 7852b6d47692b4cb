import { expect, test } from 'vitest';
import { matchesSearch } from './matching';
import { parseMetrics } from './metrics';
import { parseSettings } from './settings';

test('parses settings with their sections and multi-line lists', () => {
  const toml =
    '[node]\nid = 1 \n\n[cluster]\nregions = [\n  { id = 1, name = "u]s" },\n]\nuuid = "x"\n[[cluster.nodes]]\npeer = "http://a:1"\n[[cluster.nodes]]\nid = 2\n';
  expect(parseSettings(toml).map(({ section, name, value }) => `${section}.${name} = ${value}`)).toEqual([
    'node.id = 1',
    'cluster.regions = [ { id = 1, name = "u]s" }, ]',
    'cluster.uuid = "x"',
    'cluster.nodes[0].peer = "http://a:1"',
    'cluster.nodes[1].id = 2',
  ]);
});

test('parses metrics with arbitrary labels and skips buckets', () => {
  const text = [
    '# HELP a_seconds Time.',
    '# TYPE a_seconds histogram',
    'a_seconds_bucket{le="1"} 3',
    'a_seconds_count{x="}\\" 1"} 3',
    'b 1e-3',
    '',
  ].join('\n');
  expect(parseMetrics(text)).toEqual([
    { name: 'a_seconds_count', labels: 'x="}\\" 1"', value: '3', help: 'Time.' },
    { name: 'b', labels: '', value: '1e-3', help: '' },
  ]);
});

test('a search must match all its words', () => {
  expect([
    matchesSearch('Limits conn', ['limits.connections']),
    matchesSearch('a b', ['a']),
    matchesSearch(undefined, ['x']),
    matchesSearch(' ', ['x']),
  ]).toEqual([true, false, true, true]);
});
