import type { Transport } from '@connectrpc/connect';
import { useCallback, useMemo } from 'react';
import { type CallOptions, call } from '../../api/calls';
import { type RegionResults, useEachRegion } from '../../cluster/use-each-region';
import { ClusterService, type RegionGap } from '../../gen/meridian/v1/cluster_pb';
import { useOrigins } from '../origins';
import { type GapRow, gapRow } from './gaps';

const POLL_INTERVAL_MS = 30_000;

export interface Gaps extends Pick<RegionResults<unknown>, 'unreachable' | 'at' | 'apiError' | 'isLoading'> {
  /** The gaps of all responding regions. The array is referentially stable. */
  rows: readonly GapRow[];
}

/** Polls every region for the gaps in a tenant's streams. */
export function useGaps(tenant: string): Gaps {
  const makeRequest = useCallback(
    (transport: Transport, options: CallOptions) => fetchGaps(transport, tenant, options),
    [tenant],
  );
  const { answers: responses, ...rest } = useEachRegion(['gaps', tenant], makeRequest, {
    refetchIntervalMs: POLL_INTERVAL_MS,
  });
  const origins = useOrigins();
  const rows = useMemo(
    () =>
      origins === undefined
        ? []
        : responses.flatMap(({ region, data }) => data.map((gap) => gapRow(region, gap, origins))),
    [responses, origins],
  );
  return { rows, ...rest };
}

/** Fetches all pages of one region's gaps. */
async function fetchGaps(transport: Transport, tenant: string, options: CallOptions): Promise<RegionGap[]> {
  const results: RegionGap[] = [];
  let pageToken = '';
  do {
    const response = await call(transport, ClusterService.method.listGaps, { tenant, pageToken }, options);
    results.push(...response.gaps);
    pageToken = response.nextPageToken;
  } while (pageToken !== '');
  return results;
}
