import { create, type MessageInitShape, toJsonString } from '@bufbuild/protobuf';
import { call } from '../../api/calls';
import { type Regions, useEachRegion } from '../../cluster/use-each-region';
import { ClusterService, GetRetentionRequestSchema } from '../../gen/meridian/v1/cluster_pb';
import type { Losses } from './losses';

export type AskedLosses = Losses & Pick<Regions<unknown>, 'isSettled' | 'trouble' | 'again'>;

interface LossesOptions {
  enabled?: boolean;
  /** How long a node may take. */
  timeoutMs?: number;
}

/** What would go in each region. They are asked once, so that it does not change under the eyes of who decides. */
export function useLosses(
  request: MessageInitShape<typeof GetRetentionRequestSchema>,
  { enabled = true, timeoutMs }: LossesOptions = {},
): AskedLosses {
  const asked = toJsonString(GetRetentionRequestSchema, create(GetRetentionRequestSchema, request));
  const regions = useEachRegion(
    ['losses', asked],
    (transport, options) =>
      call(transport, ClusterService.method.getRetention, request, {
        ...options,
        timeoutMs: timeoutMs ?? options.timeoutMs,
      }),
    { enabled },
  );
  // What a region said earlier says nothing of what goes now.
  const answers = regions.answers.filter(({ region }) => !regions.silent.includes(region));
  return { ...regions, answers: answers.map(({ data }) => data) };
}
