// What stands in the place of a page before metering has begun, and the way to begin.

import { type ReactNode, useState } from 'react';
import { useAct } from '../api/calls';
import { useMay } from '../api/permissions';
import type { RegionWatermark } from '../gen/meridian/v1/billing_pb';
import type { Metering } from '../gen/meridian/v1/terms_pb';
import { timeOf } from '../streams/retention';
import { ActionDialog } from '../ui/action-dialog';
import { Panel } from '../ui/page';
import { TextField } from '../ui/text-field';
import { Loaded, Opens } from './parts';
import { BILLING, useMetering } from './reads';
import { useAddress } from './use-address';

interface MeteredProps {
  children: (metering: Metering, regions: readonly RegionWatermark[]) => ReactNode;
}

export function Metered({ children }: MeteredProps) {
  return (
    <Loaded reading={useMetering()}>
      {({ metering, regions }) => (metering === undefined ? <NotMetered /> : children(metering, regions))}
    </Loaded>
  );
}

function NotMetered() {
  const { search, close } = useAddress();
  const bills = useMay('manage-billing');
  return (
    <Panel title="Usage is not metered">
      <p>
        Once it is, these pages show what each tenant publishes, reads, mirrors and keeps. With a rate card
        and an organisation they show what that costs, and make invoices.
      </p>
      {bills ? (
        <p>
          <Opens dialog="start" isPrimary>
            Begin metering…
          </Opens>
        </p>
      ) : (
        <p>Somebody with the role billing can begin with it.</p>
      )}
      {bills && search.do === 'start' && <StartDialog onClose={close} />}
    </Panel>
  );
}

function StartDialog({ onClose }: { onClose: () => void }) {
  const start = useAct(BILLING.startMetering);
  const [typed, setTyped] = useState('1h');
  const windowMs = timeOf(typed) ?? 0n;
  const isReady = windowMs > 0n && windowMs % 1000n === 0n && 3_600_000n % windowMs === 0n;
  return (
    <ActionDialog
      title="Begin metering"
      verb="Begin"
      command={isReady ? ['billing', 'start', '--window', typed.trim()] : undefined}
      confirm="meter"
      isReady={isReady}
      act={start}
      onRun={() => start.run({ windowMs }, onClose)}
      onClose={onClose}
    >
      <p>
        From now on all regions write what is used into the stream <code>system/usage</code>, which is kept
        for ever. It cannot be switched off, and the cluster cannot go back to a release without billing.
      </p>
      <TextField
        label="Window"
        hint="Usage is sealed a window at a time. It never changes; an hour suits production."
        error={isReady ? undefined : 'Whole seconds that divide an hour, as 1h, 5m or 10s.'}
        value={typed}
        onChange={setTyped}
      />
    </ActionDialog>
  );
}
