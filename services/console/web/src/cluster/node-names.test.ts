import { expect, test } from 'vitest';
import { atSentenceStart, formatList, foundersOf, nodeNames, withNodeNames } from './node-names';

const node = (id: number, endpoint: string, region = 'us') => ({ id, region, endpoint });

test('replaces node IDs in a server message with names', () => {
  const nameOf = nodeNames([node(5, 'http://ap-1.example.com:7600', 'ap')], []);
  expect(withNodeNames('node 5: refused (os error 111); node 51: timed out', nameOf)).toBe(
    'ap-1: refused (os error 111); node 51: timed out',
  );
});

test('uses the shortest unique host name, as the CLI does', () => {
  const name = nodeNames(
    [
      node(1, 'http://a.us.example:7401'),
      node(2, 'http://b.us.example:7401'),
      node(3, 'http://b.eu.example:7401'),
      node(4, 'http://both.example:7401'),
      node(5, 'http://both.example:7402'),
      node(6, 'http://10.0.0.6:7401'),
      node(7, 'http://[2001:db8::7]:7401'),
      node(8, 'http://8.eu.example:7401'),
      node(9, 'http://[::1]:7401'),
      node(11, 'http://us-6.example:7401'),
    ],
    [],
  );
  expect([1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12].map(name)).toEqual([
    'a',
    'b.us.example',
    'b.eu.example',
    'us-4',
    'us-5',
    'node 6',
    'us-7',
    'us-8',
    'node 9',
    'us-6',
    'node 12',
  ]);
});

test('keeps the names of a local cluster after a node leaves', () => {
  const founders = foundersOf(
    '[[cluster.nodes]]\nid = 1\nregion = "us"\n[[cluster.nodes]]\nid = 2\nregion = "us"\n[[cluster.nodes]]\nid = 3\nregion = "eu"\n',
  );
  const local = 'http://127.0.0.1:1';
  const name = nodeNames([node(2, local), node(3, local, 'eu'), node(4, local)], founders);
  expect([2, 3, 4].map(name)).toEqual(['us-2', 'eu-1', 'node 4']);
});

test('formats names for use in sentences', () => {
  expect([
    atSentenceStart('us-1'),
    atSentenceStart('node 3'),
    formatList(['a']),
    formatList(['a', 'b', 'c']),
  ]).toEqual(['us-1', 'Node 3', 'a', 'a, b and c']);
});
