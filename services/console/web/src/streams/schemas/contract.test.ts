import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { SchemaEnforcement, StreamContractSchema } from '../../gen/meridian/v1/schemas_pb';
import { contractArgs, describeEnforcement, subjectOf } from './contract';

const contract = create(StreamContractSchema, {
  valueSubject: 'shop.Order',
  valueEnforcement: SchemaEnforcement.PAYLOAD,
  reportOnly: true,
});

test('a subject defaults to the name of the stream', () => {
  expect(subjectOf(contract, 'orders', 'key')).toBe('orders-key');
  expect(subjectOf(contract, 'orders', 'value')).toBe('shop.Order');
});

test('report-only mode is shown only for a part that is checked', () => {
  expect(describeEnforcement(contract, 'value')).toBe('Payload is valid (report only)');
  expect(describeEnforcement(contract, 'key')).toBe('Off');
});

test('the command has the edited fields, including those that were cleared', () => {
  expect(contractArgs({})).toEqual([]);
  expect(
    contractArgs({ owner: '', keyEnforcement: SchemaEnforcement.UNSPECIFIED, reportOnly: false }),
  ).toEqual(['--owner=', '--key-enforcement=off', '--report-only=false']);
});
