import { create, type MessageInitShape, toJsonString } from '@bufbuild/protobuf';
import { call } from '../../api/calls';
import { type RegionResults, useEachRegion } from '../../cluster/use-each-region';
import { ClusterService, GetRetentionRequestSchema } from '../../gen/meridian/v1/cluster_pb';
import type { DeletionPreview } from './deletion-preview';

export type DeletionPreviewQuery = DeletionPreview &
  Pick<RegionResults<unknown>, 'isSettled' | 'apiError' | 'refetch'>;

interface DeletionPreviewOptions {
  enabled?: boolean;
  /** The timeout for each node. */
  timeoutMs?: number;
}

/**
 * Previews the deletions in each region. It does not poll, so the numbers stay fixed while the user decides.
 */
export function useDeletionPreview(
  request: MessageInitShape<typeof GetRetentionRequestSchema>,
  { enabled = true, timeoutMs }: DeletionPreviewOptions = {},
): DeletionPreviewQuery {
  const requested = toJsonString(GetRetentionRequestSchema, create(GetRetentionRequestSchema, request));
  const regions = useEachRegion(
    ['losses', requested],
    (transport, options) =>
      call(transport, ClusterService.method.getRetention, request, {
        ...options,
        timeoutMs: timeoutMs ?? options.timeoutMs,
      }),
    { enabled },
  );
  // Ignore earlier responses from regions that are now unreachable.
  const responses = regions.answers.filter(({ region }) => !regions.unreachable.includes(region));
  return { ...regions, answers: responses.map(({ data }) => data) };
}
