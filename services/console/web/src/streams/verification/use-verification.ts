// A hook that runs a verification while its page is open.

import { useCallback, useEffect, useRef, useState } from 'react';
import { useBackend } from '../../api/backend';
import { regionNodes } from '../../cluster/region-nodes';
import type { GetTopologyResponse } from '../../gen/meridian/v1/cluster_pb';
import type { Stream } from '../../gen/meridian/v1/streams_pb';
import type { StreamRef } from '../events/subscription';
import { isStoredIn } from '../placement';
import { checkExcludedRegion, type ExcludedRegion } from './excluded-regions';
import { remoteMirrors } from './remote-mirror';
import type { Report } from './report';
import { type Progress, verify } from './verify';

export type VerificationState =
  | { status: 'none' }
  | { status: 'running'; progress: Progress | undefined }
  | { status: 'done'; report: Report; excluded: ExcludedRegion[]; atMs: number };

export function useVerification(
  source: StreamRef,
  stream: Stream,
  topology: GetTopologyResponse | undefined,
) {
  const { transport } = useBackend();
  const [verification, setVerification] = useState<VerificationState>({ status: 'none' });
  const running = useRef<AbortController>(undefined);
  const stop = useCallback(() => {
    running.current?.abort();
    running.current = undefined;
    setVerification({ status: 'none' });
  }, []);
  // Abort on unmount, which also stops the reads on the nodes.
  useEffect(() => () => running.current?.abort(), []);

  const start = async () => {
    if (topology === undefined) return;
    running.current?.abort();
    const own = new AbortController();
    running.current = own;
    setVerification({ status: 'running', progress: undefined });
    const regions = regionNodes(topology);
    const allowed = regions.filter(({ region }) => isStoredIn(stream.regions, region));
    const copies = remoteMirrors(transport, source, allowed, own.signal);
    const report = await verify(source.stream, copies, (progress) => {
      if (!own.signal.aborted) setVerification({ status: 'running', progress });
    });
    const excluded = await Promise.all(
      regions
        .filter((region) => !allowed.includes(region))
        .map((region) => checkExcludedRegion(transport, stream, region, own.signal)),
    );
    if (!own.signal.aborted) setVerification({ status: 'done', report, excluded, atMs: Date.now() });
  };
  return { verification, start, stop };
}
