import { useState } from 'react';
import type { Stream } from '../gen/meridian/v1/streams_pb';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { ActionDialog } from '../ui/action-dialog';
import { useTenantArgs } from './tenants';

/** Turns the automatic failover of a home stream on or off. */
export function AutomaticFailoverDialog({ stream, onClose }: { stream: Stream; onClose: () => void }) {
  const { tenant = '', stream: name = '' } = stream.name ?? {};
  // Fixed when the dialog opens, so that a concurrent change cannot reverse the button's effect.
  const [automaticFailover] = useState(stream.settings?.home?.automaticFailover !== true);
  const verb = automaticFailover ? 'Turn on' : 'Turn off';
  const tenantArgs = useTenantArgs(tenant);
  return (
    <ActionDialog
      title={`${verb} automatic failover for ${name}`}
      verb={verb}
      command={['stream', 'update', name, `--automatic-failover=${automaticFailover}`, ...tenantArgs]}
      method={TopologyService.method.moveHome}
      request={{ stream: { tenant, stream: name }, automaticFailover }}
      onClose={onClose}
    >
      <p>
        {automaticFailover
          ? 'If a majority of the regions and witnesses cannot reach the home, another region takes over by a forced move. Events that it has not mirrored arrive later, and are marked as late. Committed Kafka transactions can be lost. This requires three regions or witnesses.'
          : 'If the home becomes unreachable, publishing fails until the home returns or you move it.'}
      </p>
    </ActionDialog>
  );
}
