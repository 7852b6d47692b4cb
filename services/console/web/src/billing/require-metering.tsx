// Renders a billing page only if metering is enabled, and otherwise offers to enable it.

import { ChartColumn } from 'lucide-react';
import { type ReactNode, useState } from 'react';
import { useHasPermission } from '../api/permissions';
import type { RegionWatermark } from '../gen/meridian/v1/billing_pb';
import type { Metering } from '../gen/meridian/v1/terms_pb';
import { parseDuration } from '../streams/retention';
import { ActionDialog } from '../ui/action-dialog';
import { EmptyState } from '../ui/page';
import { TextField } from '../ui/text-field';
import { DialogButton, Loaded } from './components';
import { BILLING, useMetering } from './queries';
import { useBillingSearch } from './use-billing-search';

interface RequireMeteringProps {
  children: (metering: Metering, regions: readonly RegionWatermark[]) => ReactNode;
}

export function RequireMetering({ children }: RequireMeteringProps) {
  return (
    <Loaded query={useMetering()}>
      {({ metering, regions }) => (metering === undefined ? <NotMetered /> : children(metering, regions))}
    </Loaded>
  );
}

function NotMetered() {
  const { search, close } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  return (
    <div className="panel">
      <EmptyState
        icon={ChartColumn}
        title="Metering is not enabled"
        action={
          canManageBilling ? (
            <DialogButton dialog="start" isPrimary>
              Enable metering…
            </DialogButton>
          ) : (
            'Enabling metering requires the billing role.'
          )
        }
      >
        With metering enabled, these pages show how much each tenant publishes, consumes, mirrors and stores.
        Add a rate card and an organisation to see costs and create invoices.
      </EmptyState>
      {canManageBilling && search.do === 'start' && <StartDialog onClose={close} />}
    </div>
  );
}

function StartDialog({ onClose }: { onClose: () => void }) {
  const [inputText, setInputText] = useState('1h');
  const windowMs = parseDuration(inputText) ?? 0n;
  const isReady = windowMs > 0n;
  return (
    <ActionDialog
      title="Enable metering"
      verb="Enable"
      command={isReady ? ['billing', 'start', '--window', inputText.trim()] : undefined}
      confirm="meter"
      isReady={isReady}
      method={BILLING.startMetering}
      request={{ windowMs }}
      onClose={onClose}
    >
      <p>
        All regions will record usage in the stream <code>system/usage</code>, which is retained forever.
        Metering cannot be disabled, and the cluster cannot be downgraded to a release without billing.
      </p>
      <TextField
        label="Window"
        hint="Usage is sealed (finalised) one window at a time. The window length cannot be changed later. Use 1h in production."
        error={isReady ? undefined : 'Enter a duration such as 1h, 5m or 10s.'}
        value={inputText}
        onChange={setInputText}
      />
    </ActionDialog>
  );
}
