import type { Transport } from '@connectrpc/connect';
import { useCallback, useMemo } from 'react';
import { type CallOptions, call } from '../../api/calls';
import { useEachRegion } from '../../cluster/use-each-region';
import { ClusterService } from '../../gen/meridian/v1/cluster_pb';
import type { StreamRef } from '../events/subscription';
import { type RetentionRow, retentionRow } from './retention-row';

const POLL_INTERVAL_MS = 15_000;

/** Polls a stream's retention and sizes in each region that responds. */
export function useRetentionRows({ tenant, stream }: StreamRef): RetentionRow[] {
  const makeRequest = useCallback(
    async (transport: Transport, options: CallOptions) =>
      retentionRow(
        await call(transport, ClusterService.method.getRetention, { stream: { tenant, stream } }, options),
      ),
    [tenant, stream],
  );
  const { answers: responses } = useEachRegion(['kept', tenant, stream], makeRequest, {
    refetchIntervalMs: POLL_INTERVAL_MS,
  });
  return useMemo(() => responses.map(({ data }) => data), [responses]);
}
