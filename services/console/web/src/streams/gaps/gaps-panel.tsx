import { useMemo } from 'react';
import { CommandLine } from '../../ui/command-line';
import { Panel } from '../../ui/page';
import type { StreamRef } from '../events/subscription';
import { useTenantArgs } from '../tenants';
import { GapsTable } from './gaps-table';
import { UnreachableNotice } from './unreachable-notice';
import { useGaps } from './use-gaps';

/** Lists the events of one stream that regions missed. Renders nothing if there are none. */
export function GapsPanel({ source: { tenant, stream } }: { source: StreamRef }) {
  const { rows, unreachable } = useGaps(tenant);
  const tenantArgs = useTenantArgs(tenant);
  const streamGaps = useMemo(() => rows.filter((row) => row.stream === stream), [rows, stream]);
  if (streamGaps.length === 0) return null;
  return (
    <Panel title="Missed events">
      <p>
        These events were deleted before a disconnected region could mirror them, so the region skipped them.
      </p>
      <UnreachableNotice regions={unreachable} />
      <GapsTable rows={streamGaps} />
      <CommandLine words={['gap', 'list', stream, ...tenantArgs]} />
    </Panel>
  );
}
