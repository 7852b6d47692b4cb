import { expect, test } from 'vitest';
import { formatRetained, isNearLimit, parseRetainedData } from './retained-data';

const METRICS = `# HELP meridian_held_bytes Bytes past their retention.
# TYPE meridian_held_bytes gauge
meridian_held_bytes 900
meridian_held_limit_bytes 1000
meridian_gap_events{region="eu"} 22292
`;

test('parses retained data from metrics and detects a near limit', () => {
  const held = parseRetainedData(METRICS);
  expect(held).toEqual({ bytes: 900, limit: 1000, missed: 22_292 });
  expect(formatRetained(held)).toBe('900 B of 1000 B limit');
  expect([isNearLimit(held), isNearLimit({ ...held, bytes: 800 })]).toEqual([true, false]);
  expect([isNearLimit({ ...held, bytes: 0, limit: 0 }), isNearLimit({ ...held, limit: 0 })]).toEqual([
    false,
    true,
  ]);
});

test('tolerates older nodes without retention metrics', () => {
  expect(parseRetainedData('meridian_published_events_total 5\n')).toEqual({
    bytes: undefined,
    limit: undefined,
    missed: 0,
  });
});
