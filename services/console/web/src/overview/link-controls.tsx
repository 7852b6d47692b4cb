// The dialogs that change a link's settings, pause it and resume it.

import type { MessageInitShape } from '@bufbuild/protobuf';
import { useState } from 'react';
import { useRpcQuery } from '../api/calls';
import { LinkService, type LinkSettings, type LinkUpdateSchema } from '../gen/meridian/v1/links_pb';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import { Icon } from '../ui/icon';
import { TextField } from '../ui/text-field';
import { linkChange, linkWarnings, toLinkForm } from './link-settings';

const MINUTE_MS = 60_000;
const HOUR_MS = 3_600_000;
const PAUSE_HOURS: readonly (readonly [number, string])[] = [
  [1, 'After 1 hour'],
  [6, 'After 6 hours'],
  [24, 'After 24 hours'],
  [0, 'When I resume it'],
];

interface LinkControlProps {
  link: LinkSettings;
  /** The cluster's time. */
  nowMs: number;
  onClose: () => void;
}

/** Previews an update. `isLoading` is true until its risks are known, or the preview has failed. */
function useWarnings(
  { link: { origin, region }, nowMs }: LinkControlProps,
  update: MessageInitShape<typeof LinkUpdateSchema>,
) {
  const { data, apiError, isLoading } = useRpcQuery(
    LinkService.method.previewLinkUpdate,
    { origin, region, update },
    { refetchIntervalMs: 10_000 },
  );
  const failure = apiError === undefined ? [] : ['The forecast of missed events could not be loaded.'];
  return { warnings: data === undefined ? failure : linkWarnings(data, nowMs), isLoading };
}

function Warnings({ warnings }: { warnings: readonly string[] }) {
  return warnings.map((warning, index) => (
    // biome-ignore lint/suspicious/noArrayIndexKey: the text has a countdown, so it is not a stable key.
    <div key={index} className="error-alert">
      <Icon name="bad" />
      <p>{warning}</p>
    </div>
  ));
}

export function LinkSettingsDialog(props: LinkControlProps) {
  const { origin, region } = props.link;
  const [before] = useState(() => toLinkForm(props.link));
  const [form, setForm] = useState(before);
  const change = linkChange(before, form);
  const update = change?.update ?? {};
  const { warnings, isLoading } = useWarnings(props, update);
  const isEdited = change !== undefined && change.options.length > 0;
  return (
    <ActionDialog
      title={`Settings of the link from ${origin} to ${region}`}
      verb="Save"
      command={isEdited ? ['link', 'set', origin, region, ...change.options] : undefined}
      isReady={isEdited && !isLoading}
      method={LinkService.method.updateLink}
      request={{ origin, region, update }}
      onClose={props.onClose}
    >
      <TextField
        label="Bandwidth limit (MiB/s)"
        hint="After compression, for all nodes together. Leave it empty for no limit."
        error={change === undefined ? 'Enter a number of at least 0.001, or nothing.' : undefined}
        hasInitialFocus
        value={form.limit}
        onChange={(limit) => setForm({ ...form, limit: limit.trim() })}
      />
      <ChoiceField<'on' | 'off'>
        label="Compression"
        hint="Saves bandwidth if publishers do not compress, and uses CPU time in both regions."
        value={form.compression}
        choices={[
          ['off', 'Off'],
          ['on', 'On'],
        ]}
        onChange={(compression) => setForm({ ...form, compression })}
      />
      <Warnings warnings={warnings} />
    </ActionDialog>
  );
}

export function PauseLinkDialog(props: LinkControlProps) {
  const { origin, region } = props.link;
  const [hours, setHours] = useState(1);
  // Rounded, so that the request is not checked again every second.
  const endMs = Math.ceil(props.nowMs / MINUTE_MS) * MINUTE_MS + hours * HOUR_MS;
  const update = hours === 0 ? { paused: true } : { paused: true, pausedUntilMs: BigInt(endMs) };
  const { warnings, isLoading } = useWarnings(props, update);
  return (
    <ActionDialog
      title={`Pause the link from ${origin} to ${region}`}
      verb="Pause"
      command={['link', 'pause', origin, region, ...(hours === 0 ? [] : ['--for', `${hours}h`])]}
      isReady={!isLoading}
      method={LinkService.method.updateLink}
      request={{ origin, region, update }}
      onClose={props.onClose}
    >
      <p>
        Consumers in {region} get no new events from {origin} until the pause ends. The link then catches up.
      </p>
      <ChoiceField label="End of the pause" value={hours} choices={PAUSE_HOURS} onChange={setHours} />
      <Warnings warnings={warnings} />
    </ActionDialog>
  );
}

export function ResumeLinkDialog({ link: { origin, region }, onClose }: LinkControlProps) {
  return (
    <ActionDialog
      title={`Resume the link from ${origin} to ${region}`}
      verb="Resume"
      command={['link', 'resume', origin, region]}
      method={LinkService.method.updateLink}
      request={{ origin, region, update: { paused: false } }}
      onClose={onClose}
    >
      <p>
        Region {region} catches up with the events of {origin}, within the link’s bandwidth limit.
      </p>
    </ActionDialog>
  );
}
