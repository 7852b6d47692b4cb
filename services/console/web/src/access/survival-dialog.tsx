import { useState } from 'react';
import { AccessService, type Tenant } from '../gen/meridian/v1/access_pb';
import { activeRegions } from '../streams/placement';
import { useSelectableRegions } from '../streams/placement-fields';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import { TextField } from '../ui/text-field';
import { type SurvivalForm, survivalArgs, survivalRequest, toSurvivalForm } from './survival';

const GOALS = [
  ['region', 'On'],
  ['none', 'Off'],
] as const;
/** The call returns only once the tenant is in sync. */
const CALL_OPTIONS = { timeoutMs: 120_000 };

/** Sets whether a tenant survives the loss of a region, and moves its home. */
export function SurvivalDialog({ tenant, onClose }: { tenant: Tenant; onClose: () => void }) {
  const current = toSurvivalForm(tenant);
  // Only the edited fields are stored, so that saving does not undo a concurrent change of the others.
  const [edits, setEdits] = useState<Partial<SurvivalForm>>({});
  const form = { ...current, ...edits };
  const args = survivalArgs(current, form);
  const allRegions = useSelectableRegions();
  const regions = tenant.regions.length === 0 ? allRegions : activeRegions(tenant.regions);
  const currentHome = tenant.survivalStatus?.home;
  const isSwitchedOff = current.survive === 'region' && form.survive === 'none';
  return (
    <ActionDialog
      title={`Disaster recovery of tenant ${tenant.name}`}
      verb="Save"
      command={args.length > 0 ? ['tenant', 'update', tenant.name, ...args] : undefined}
      isReady={args.length > 0}
      confirm={isSwitchedOff ? tenant.name : undefined}
      method={AccessService.method.setSurvival}
      request={{ tenant: tenant.name, ...survivalRequest(form) }}
      callOptions={CALL_OPTIONS}
      onClose={onClose}
    >
      <ChoiceField
        label="Survive the loss of a region"
        hint="A write is acknowledged once a majority of the regions stores it. Streams, groups, queues and transactions fail over together, automatically. Requires three regions, or two and a witness."
        value={form.survive}
        choices={GOALS}
        onChange={(survive) => setEdits({ ...edits, survive })}
      />
      {form.survive === 'region' && (
        <>
          <ChoiceField
            label="Home region"
            hint="The region that orders the tenant's writes. A move pauses them briefly, and loses nothing."
            value={form.home}
            choices={[
              ['', currentHome === undefined ? 'Choose automatically' : `Unchanged (${currentHome})`],
              ...regions.map((region) => [region, region] as const),
            ]}
            onChange={(home) => setEdits({ ...edits, home })}
          />
          <TextField
            label="Preferred regions"
            hint="Optional. The regions that take over first, in order, separated by commas."
            value={form.preferredRegions}
            onChange={(preferredRegions) => setEdits({ ...edits, preferredRegions })}
          />
          {current.survive === 'none' ? (
            <TextField
              label="Excluded streams"
              hint="Existing streams to leave out, separated by commas. You must list those that have no home, or have regions of their own. Ordered streams that you do not list are converted to home streams."
              value={form.excludedStreams}
              onChange={(excludedStreams) => setEdits({ ...edits, excludedStreams })}
            />
          ) : (
            <p>Excluded streams: {current.excludedStreams || 'none'}</p>
          )}
        </>
      )}
    </ActionDialog>
  );
}
