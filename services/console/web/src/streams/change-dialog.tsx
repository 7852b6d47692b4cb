import { create } from '@bufbuild/protobuf';
import { useState } from 'react';
import { useRpcMutation } from '../api/calls';
import { hasConsequence, propose, useDryRun } from '../api/dry-run';
import { Consequence_Kind } from '../gen/meridian/v1/dry_run_pb';
import {
  type Stream,
  StreamRegionsSchema,
  StreamService,
  StreamSettingsSchema,
} from '../gen/meridian/v1/streams_pb';
import { wholeNumberError } from '../text/format';
import { formatLocalDate } from '../text/timestamps';
import { ErrorAlert } from '../ui/error-alert';
import { FormDialog } from '../ui/form-dialog';
import { areCompactionTimesValid } from './compaction';
import { CompactionFields } from './compaction-fields';
import { LabelsField } from './labels-field';
import { minRegionsError, minRegionsText, parseMinRegions } from './min-regions';
import { MinRegionsField } from './min-regions-field';
import { PartitionsField } from './partitions-field';
import { type Placement, placementArgs, placementOf } from './placement';
import { PlacementFields } from './placement-fields';
import { overrideArgs, overrideForms, parseOverrides } from './region-retention';
import { RegionRetentionFields } from './region-retention-fields';
import { ageError, ageText, parseRetention, retentionArgs, sizeError, sizeText } from './retention';
import { RetentionFields } from './retention-fields';
import { formatDeletions } from './retention-status/deletion-preview';
import { useDeletionPreview } from './retention-status/use-deletion-preview';
import { labelsText, parseLabels, updateArgs } from './settings';
import { useTenantArgs } from './tenants';
import { isLocalRetentionValid } from './tiering';
import { TieringFields } from './tiering-fields';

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
  const settings = before.settings ?? create(StreamSettingsSchema);
  const name = { tenant: before.name?.tenant ?? '', stream: before.name?.stream ?? '' };
  const regionRetention = parseOverrides(overrides);
  const isRetentionValid =
    ageError(age) === undefined && sizeError(size) === undefined && regionRetention !== undefined;
  const retention = {
    retentionMs: undefined,
    retentionBytes: undefined,
    regionRetention: { ...regionRetention },
    ...(isRetentionValid && parseRetention(age, size)),
  };
  const isRetentionChanged =
    isRetentionValid &&
    [...retentionArgs(settings, retention), ...overrideArgs(settings, retention)].length > 0;
  const desired = { partitions: settings.partitions, ...retention };
  const losses = useDeletionPreview(
    { stream: name, whatIf: { case: 'settings', value: desired } },
    { enabled: isRetentionChanged },
  );
  const tenantArgs = useTenantArgs(name.tenant);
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
    wholeNumberError(partitions) === undefined &&
    typeof parsedLabels !== 'string' &&
    isLocalRetentionValid(parsedLabels) &&
    areCompactionTimesValid(parsedLabels, settings.labels) &&
    isRetentionValid &&
    minRegionsError(regions) === undefined;
  const guarantees = { ...retention, minRegions: parseMinRegions(regions) };
  const placementOptions = placementArgs(placementOf(settings), placement);
  const args = isReady
    ? [...updateArgs(name.stream, settings, partitions, parsedLabels, guarantees), ...placementOptions]
    : [];
  const isChanged = args.length > 3;
  const request = {
    stream: name,
    settings: {
      ...settings,
      // The node would reject the home if it has moved since the form opened.
      home: undefined,
      partitions: Number(partitions),
      labels: typeof parsedLabels === 'string' ? settings.labels : { ...parsedLabels },
      ...guarantees,
      ...(placementOptions.length > 0 && {
        regions: create(StreamRegionsSchema, { names: [...placement.regions] }),
        priority: placement.priority,
      }),
    },
    hasRegionRetention: true,
    hasMinRegions: true,
    expectedVersion: before.version,
  };
  const dryRun = useDryRun(
    isChanged && !hasConflict ? [propose(StreamService.method.updateStream, request)] : [],
  );
  const isUnchecked = dryRun.answer?.outcome === 'unchecked';
  const mayDeleteEvents =
    isRetentionChanged && (isUnchecked || hasConsequence(dryRun.answer, Consequence_Kind.DATA_ERASED));
  const isQuerying = mayDeleteEvents && !losses.isSettled;
  const lost = mayDeleteEvents && !isQuerying ? formatDeletions(losses) : undefined;
  return (
    <FormDialog
      title={`Edit ${name.stream}`}
      verb="Save"
      command={isChanged ? [...args, ...tenantArgs] : undefined}
      isReady={!isQuerying}
      confirm={isUnchecked && (isRetentionChanged || placementOptions.length > 0) ? name.stream : undefined}
      objectName={name.stream}
      dryRun={dryRun}
      mutation={update}
      onSubmit={() => update.run(request, onClose)}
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
      <PartitionsField value={partitions} onChange={setPartitions} />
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
      {mayDeleteEvents && <ErrorAlert apiError={losses.apiError} />}
      <TieringFields value={labels} onChange={setLabels} />
      <MinRegionsField value={regions} onChange={setRegions} />
      <PlacementFields value={placement} onChange={setPlacement} />
      <CompactionFields value={labels} onChange={setLabels} />
      <LabelsField value={labels} onChange={setLabels} />
    </FormDialog>
  );
}
