import { create } from '@bufbuild/protobuf';
import { useState } from 'react';
import { useRpcMutation } from '../api/calls';
import { type Stream, StreamRegionsSchema, StreamService } from '../gen/meridian/v1/streams_pb';
import { formatLocalDate } from '../text/timestamps';
import { ErrorAlert } from '../ui/error-alert';
import { FormDialog } from '../ui/form-dialog';
import { LabelsField } from './labels-field';
import { minRegionsError, minRegionsText, parseMinRegions } from './min-regions';
import { MinRegionsField } from './min-regions-field';
import { PartitionsField } from './partitions-field';
import { type Placement, placementArgs, placementOf, removedRegions } from './placement';
import { ErasureWarning, PlacementFields, useSelectableRegions } from './placement-fields';
import { overrideArgs, overrideForms, parseOverrides, reducesAnyRetention } from './region-retention';
import { RegionRetentionFields } from './region-retention-fields';
import { ageError, ageText, parseRetention, retentionArgs, sizeError, sizeText } from './retention';
import { RetentionFields } from './retention-fields';
import { formatDeletions } from './retention-status/deletion-preview';
import { useDeletionPreview } from './retention-status/use-deletion-preview';
import { labelsText, parseLabels, partitionsError, updateArgs } from './settings';
import { useTenantArgs } from './tenants';

export function ChangeDialog({ stream, onClose }: { stream: Stream; onClose: () => void }) {
  const update = useRpcMutation(StreamService.method.updateStream);
  // The stream as it was when the form opened, so that saving cannot undo a concurrent change.
  const [before, setBefore] = useState(stream);
  const [partitions, setPartitions] = useState(String(before.settings?.partitions ?? 1));
  const [labels, setLabels] = useState(labelsText(before.settings?.labels ?? {}));
  const [age, setAge] = useState(ageText(before.settings?.retentionMs));
  const [size, setSize] = useState(sizeText(before.settings?.retentionBytes));
  const [overrides, setOverrides] = useState(overrideForms(before.settings?.regionRetention));
  const [regions, setRegions] = useState(minRegionsText(before.settings?.minRegions));
  const [placement, setPlacement] = useState<Placement>(placementOf(before.settings));
  const erasedRegions = removedRegions(before.regions, placement.regions, useSelectableRegions());
  const { settings, name } = before;
  const regionRetention = parseOverrides(overrides);
  const isRetentionValid =
    ageError(age) === undefined && sizeError(size) === undefined && regionRetention !== undefined;
  const retention = {
    retentionMs: undefined,
    retentionBytes: undefined,
    regionRetention: { ...regionRetention },
    ...(isRetentionValid && parseRetention(age, size)),
  };
  const isRetentionReduced =
    isRetentionValid && settings !== undefined && reducesAnyRetention(settings, retention);
  const isRetentionChanged =
    isRetentionValid &&
    settings !== undefined &&
    [...retentionArgs(settings, retention), ...overrideArgs(settings, retention)].length > 0;
  const desired = { partitions: settings?.partitions ?? 1, ...retention };
  const losses = useDeletionPreview(
    { ...(name && { stream: name }), whatIf: { case: 'settings', value: desired } },
    { enabled: isRetentionChanged },
  );
  const tenantArgs = useTenantArgs(name?.tenant ?? '');
  if (settings === undefined || name === undefined) return null;
  const parsedLabels = parseLabels(labels);
  const hasConflict = stream.version !== before.version;
  const reload = () => {
    setBefore(stream);
    setPartitions(String(stream.settings?.partitions ?? 1));
    setLabels(labelsText(stream.settings?.labels ?? {}));
    setAge(ageText(stream.settings?.retentionMs));
    setSize(sizeText(stream.settings?.retentionBytes));
    setOverrides(overrideForms(stream.settings?.regionRetention));
    setRegions(minRegionsText(stream.settings?.minRegions));
    setPlacement(placementOf(stream.settings));
    update.reset();
  };
  const isReady =
    partitionsError(partitions, settings.partitions) === undefined &&
    typeof parsedLabels !== 'string' &&
    isRetentionValid &&
    minRegionsError(regions) === undefined;
  const guarantees = { ...retention, minRegions: parseMinRegions(regions) };
  const placementOptions = placementArgs(placementOf(settings), placement);
  const args = isReady
    ? [...updateArgs(name.stream, settings, partitions, parsedLabels, guarantees), ...placementOptions]
    : [];
  const isQuerying = isRetentionReduced && !losses.isSettled;
  const lost = isRetentionReduced && !isQuerying ? formatDeletions(losses) : undefined;
  const isChanged = args.length > 3;
  return (
    <FormDialog
      title={`Edit ${name.stream}`}
      verb="Save"
      command={isChanged ? [...args, ...tenantArgs] : undefined}
      isReady={isReady && isChanged && !hasConflict && !isQuerying}
      confirm={isQuerying || lost !== undefined || erasedRegions.length > 0 ? name.stream : undefined}
      mutation={update}
      onSubmit={() => {
        if (typeof parsedLabels === 'string') return;
        const changed = {
          ...settings,
          // The node would reject the home if it has moved since the form opened.
          home: undefined,
          partitions: Number(partitions),
          labels: { ...parsedLabels },
          ...guarantees,
          ...(placementOptions.length > 0 && {
            regions: create(StreamRegionsSchema, { names: [...placement.regions] }),
            priority: placement.priority,
          }),
        };
        const request = { stream: name, settings: changed, hasRegionRetention: true, hasMinRegions: true };
        update.run({ ...request, expectedVersion: before.version }, onClose);
      }}
      onClose={onClose}
    >
      {hasConflict && (
        <div className="notice" role="status">
          <p>Another user changed this stream while you were editing it.</p>
          <button type="button" onClick={reload}>
            Discard my changes and reload
          </button>
        </div>
      )}
      <PartitionsField value={partitions} min={settings.partitions} onChange={setPartitions} />
      {Number(partitions) > settings.partitions && (
        <p>Adding partitions maps many keys to different partitions. Existing events are not moved.</p>
      )}
      <RetentionFields age={age} onAge={setAge} size={size} onSize={setSize} />
      <RegionRetentionFields value={overrides} onChange={setOverrides} />
      {isRetentionChanged && (
        <div className="stack" role="status">
          {losses.answers.map(
            ({ region, diskFullAtMs }) =>
              diskFullAtMs !== undefined && (
                <p key={region} className="wrong">
                  At the current rate, a disk in region {region} will be full on{' '}
                  {formatLocalDate(diskFullAtMs)}, before this retention setting deletes any events.
                </p>
              ),
          )}
          {isQuerying && <p>Checking which events each region would delete…</p>}
          {lost !== undefined && <p>This change immediately and permanently deletes {lost}.</p>}
        </div>
      )}
      {isRetentionReduced && <ErrorAlert apiError={losses.apiError} />}
      <MinRegionsField value={regions} onChange={setRegions} />
      {before.shards !== undefined && (
        <PlacementFields current={before.regions} value={placement} onChange={setPlacement} />
      )}
      <ErasureWarning regions={erasedRegions} />
      <LabelsField value={labels} onChange={setLabels} />
    </FormDialog>
  );
}
