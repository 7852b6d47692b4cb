import { fromBinary, type MessageInitShape } from '@bufbuild/protobuf';
import { Code, createRouterTransport } from '@connectrpc/connect';
import { expect, test } from 'vitest';
import {
  type ChangeResultSchema,
  DryRunService,
  Consequence_Kind as Kind,
} from '../gen/meridian/v1/dry_run_pb';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { isStillConfirmed, needsTypedConfirmation, propose, validateChanges } from './dry-run';

const METHOD = TopologyService.method.setShardCount;
const CHANGE = propose(METHOD, { shards: 20 });
const refusal = { code: Code.FailedPrecondition, reason: 'CATALOG_REFUSED', message: 'no' };

function answerTo(...results: MessageInitShape<typeof ChangeResultSchema>[]) {
  const transport = createRouterTransport(({ service }) => {
    service(DryRunService, {
      validateChanges: ({ changes }, { requestHeader }) => {
        for (const { method, request } of changes) {
          expect(method).toBe('/meridian.v1.TopologyService/SetShardCount');
          expect(fromBinary(METHOD.input, request).shards).toBe(20);
        }
        expect(requestHeader.get('meridian-node')).toBe('3');
        return { results };
      },
    });
  });
  return validateChanges(
    transport,
    results.map(() => CHANGE),
    { node: 3 },
  );
}

const answerWith = (kind: Kind, message = 'effect') => answerTo({}, { consequences: [{ kind, message }] });

test('only a conclusive refusal blocks a change', async () => {
  expect(await answerTo({}, { refusal })).toMatchObject({ outcome: 'refused', error: { message: 'no' } });
  expect((await answerTo({ refusal, inconclusive: true })).outcome).toBe('unchecked');
  const oldNode = createRouterTransport(() => {});
  expect((await validateChanges(oldNode, [CHANGE])).outcome).toBe('unchecked');
  expect((await validateChanges(oldNode, [propose(METHOD, { shards: -1 })])).outcome).toBe('unchecked');
});

test('widening residency is confirmed like a deletion', async () => {
  const kinds = [Kind.DATA_ERASED, Kind.DATA_LEAVES_REGION, Kind.CLIENTS_STOPPED];
  const answers = await Promise.all(kinds.map((kind) => answerWith(kind)));
  expect(answers.map(needsTypedConfirmation)).toEqual([true, true, false]);
});

test('a confirmation covers only the consequences that were shown', async () => {
  const shown = await answerWith(Kind.DATA_ERASED);
  expect(isStillConfirmed(shown, await answerWith(Kind.DATA_ERASED))).toBe(true);
  expect(isStillConfirmed(shown, await answerTo({}))).toBe(true);
  expect(isStillConfirmed(shown, await answerWith(Kind.DATA_ERASED, 'another effect'))).toBe(false);
  expect(isStillConfirmed(shown, await answerTo({ refusal, inconclusive: true }))).toBe(false);
});
