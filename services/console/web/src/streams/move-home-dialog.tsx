import { useState } from 'react';
import type { Stream } from '../gen/meridian/v1/streams_pb';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import { moveArgs } from './home';
import { activeRegions } from './placement';
import { useSelectableRegions } from './placement-fields';
import { useTenantArgs } from './tenants';

/** Moves the home of a home stream or an ordered stream to another region. */
export function MoveHomeDialog({ stream, onClose }: { stream: Stream; onClose: () => void }) {
  const { tenant = '', stream: name = '' } = stream.name ?? {};
  const home = stream.settings?.home?.region ?? '';
  const all = useSelectableRegions();
  const targets = (stream.regions.length === 0 ? all : activeRegions(stream.regions)).filter(
    (region) => region !== home,
  );
  const [selected, setSelected] = useState<string>();
  const [force, setForce] = useState(false);
  const region = targets.find((target) => target === selected) ?? targets[0];
  const tenantArgs = useTenantArgs(tenant);
  return (
    <ActionDialog
      title={`Move the home of ${name}`}
      verb="Move"
      command={region === undefined ? undefined : [...moveArgs(name, region, force), ...tenantArgs]}
      confirm={force ? name : undefined}
      isReady={region !== undefined}
      method={TopologyService.method.moveHome}
      request={{ stream: { tenant, stream: name }, region: region ?? '', force }}
      onClose={onClose}
    >
      {region === undefined ? (
        <p>No other region stores this stream.</p>
      ) : (
        <>
          <ChoiceField
            label="New home region"
            hint={`The current home is ${home}.`}
            value={region}
            choices={targets.map((target) => [target, target] as const)}
            onChange={setSelected}
          />
          {(stream.home?.voters.length ?? 0) > 0 ? (
            <p>
              Publishing continues, and consumers pause briefly. No events are lost or reordered, even if{' '}
              {home} is unreachable.
            </p>
          ) : (
            <label className="check">
              <input type="checkbox" checked={force} onChange={({ target }) => setForce(target.checked)} />
              Force the move, without waiting for {home}
            </label>
          )}
        </>
      )}
    </ActionDialog>
  );
}
