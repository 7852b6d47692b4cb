// Confirms that a region which must not store a restricted stream holds none of it.

import type { Transport } from '@connectrpc/connect';
import { call } from '../../api/calls';
import type { RegionNodes } from '../../cluster/region-nodes';
import { ClusterService } from '../../gen/meridian/v1/cluster_pb';
import { type Stream, StreamRegion_State } from '../../gen/meridian/v1/streams_pb';
import type { Tone } from '../../ui/status-badge';
import { regionsIn } from '../placement';

const TIMEOUT_MS = 10_000;

export interface ExcludedRegion {
  tone: Tone;
  text: string;
}

/** Asks every node of the region for the lanes on its own disk. */
export async function checkExcludedRegion(
  transport: Transport,
  stream: Stream,
  { region, nodes }: RegionNodes,
  signal: AbortSignal,
): Promise<ExcludedRegion> {
  const result = (tone: Tone, finding: string) => ({
    tone,
    text: `Region ${region} must not store the stream, ${finding}`,
  });
  if (regionsIn(stream.regions, StreamRegion_State.ERASING).includes(region))
    return result('busy', 'and is still erasing its copy');
  const request = { stream: stream.name, thisNodeOnly: true };
  const responses = await Promise.allSettled(
    nodes.map((node) =>
      call(transport, ClusterService.method.listLanes, request, { node, timeoutMs: TIMEOUT_MS, signal }),
    ),
  );
  const reports = responses.flatMap((response) => (response.status === 'fulfilled' ? [response.value] : []));
  const lanes = reports.flatMap((report) => report.lanes);
  if (lanes.some(({ start, end }) => start < end)) return result('bad', 'but HOLDS some of its events');
  if (reports.some(({ unencryptedStateRows }) => (unencryptedStateRows ?? 0n) > 0n))
    return result('bad', 'but HOLDS its error texts, key hashes or commit metadata in group and queue state');
  if (responses.some(({ status }) => status === 'rejected'))
    return result('unknown', 'but a node did not respond');
  if (reports.some(({ unencryptedStateRows }) => unencryptedStateRows === undefined))
    return result('good', 'and holds none of its events');
  return result('good', 'and holds none of it');
}
