import { expect, test, vi } from 'vitest';
import { type EncodedPayload, encodedPayload, PayloadDecoder } from './payload-decoder';

const bytes = (...values: number[]) => new Uint8Array(values);

test('selects payloads with a schema ID in a prefix or in the last header', () => {
  const isSelected = (value: Uint8Array | undefined) =>
    encodedPayload({ value, headers: [] }, 'value') !== undefined;
  expect([bytes(0, 0, 0, 0, 7), new Uint8Array(17).fill(1)].map(isSelected)).toEqual([true, true]);
  expect(
    [undefined, bytes(), bytes(0, 0, 0, 7), bytes(1, 0, 0, 0, 7), bytes(123, 0, 0, 0, 7)].some(isSelected),
  ).toBe(false);

  const headers = [1, 2].map((id) => ({ key: '__key_schema_id', value: bytes(0, 0, 0, 0, id) }));
  const event = { key: bytes(), value: bytes(9), headers };
  expect(encodedPayload(event, 'key')).toEqual({
    data: bytes(),
    schemaIdHeader: bytes(0, 0, 0, 0, 2),
    isKey: true,
  });
  expect(encodedPayload(event, 'value')).toBeUndefined();
});

test('sends requests in limited batches, without those that were cancelled', async () => {
  const batchSizes: number[] = [];
  const decoder = new PayloadDecoder(async (payloads) => {
    batchSizes.push(payloads.length);
    return payloads.map(({ data }) => ({ schemaId: 1, format: 1, json: String(data.length), error: '' }));
  });
  const payload = (size: number): EncodedPayload => ({
    data: new Uint8Array(size),
    schemaIdHeader: bytes(),
    isKey: false,
  });
  const results: string[] = [];
  const request = (size: number) => decoder.decode(payload(size), ({ json }) => results.push(json));

  const sizes = [...Array.from({ length: 102 }, (_, index) => index), 1 << 20, 5];
  request(999)();
  for (const size of sizes) request(size);
  await vi.waitFor(() => expect(results).toEqual(sizes.map(String)));
  expect(batchSizes).toEqual([100, 2, 1, 1]);

  request(7);
  await vi.waitFor(() => expect(results.at(-1)).toBe('7'));
});
