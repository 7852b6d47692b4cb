import { useState } from 'react';
import { useRpcQuery } from '../../api/calls';
import { GroupService } from '../../gen/meridian/v1/groups_pb';
import { QueueService, type QueueSettings, type RedriveResponse } from '../../gen/meridian/v1/queues_pb';
import { ActionDialog } from '../../ui/action-dialog';
import { ChoiceField } from '../../ui/choice-field';
import { Dialog } from '../../ui/dialog';
import { ResultFooter } from '../../ui/result-footer';
import { TextField } from '../../ui/text-field';
import type { StreamRef } from '../events/subscription';
import { FilterField, useFilterInput } from '../filters/filter-field';
import { useTenantArgs } from '../tenants';
import { QueueFields } from './queue-fields';
import {
  DEFAULT_QUEUE_FORM,
  deadLetterStreamName,
  describeRedrive,
  formErrors,
  formOf,
  mergedForm,
  settingsArgs,
  settingsOf,
} from './queues';

const START_CHOICES = [
  ['start', 'Earliest event'],
  ['end', 'Now (skip existing events)'],
] as const;

interface CreateQueueDialogProps {
  source: StreamRef;
  /** Receives the name of the new queue. */
  onCreated: (queue: string) => void;
  onClose: () => void;
}

export function CreateQueueDialog({ source, onCreated, onClose }: CreateQueueDialogProps) {
  const [name, setName] = useState('');
  const [from, setFrom] = useState<'start' | 'end'>('start');
  const [form, setForm] = useState(DEFAULT_QUEUE_FORM);
  const filterInput = useFilterInput();
  const tenantArgs = useTenantArgs(source.tenant);
  // Creating a queue that exists would replace its settings.
  const existing = useRpcQuery(
    GroupService.method.getGroup,
    { stream: source, group: name },
    { enabled: name !== '' },
  );
  const isFree = existing.apiError?.reason === 'GROUP_NOT_FOUND';
  const lookupError = existing.data
    ? 'A group or queue with this name already exists on this stream.'
    : existing.apiError?.message;
  const error = isFree ? undefined : lookupError;
  const isReady = isFree && filterInput.isAccepted && Object.keys(formErrors(form)).length === 0;
  return (
    <ActionDialog
      title="Create work queue"
      verb="Create"
      command={
        isReady
          ? [
              'queue',
              'create',
              source.stream,
              name,
              '--from',
              from,
              ...settingsArgs(DEFAULT_QUEUE_FORM, form),
              ...filterInput.args,
              ...tenantArgs,
            ]
          : undefined
      }
      isReady={isReady}
      method={QueueService.method.putQueue}
      request={{
        stream: { ...source },
        group: name,
        settings: settingsOf(form),
        startLatest: from === 'end',
        filter: filterInput.filter || undefined,
      }}
      onSuccess={() => onCreated(name)}
      onClose={onClose}
    >
      <p>
        A work queue delivers events to workers individually. If a worker does not acknowledge an event, the
        event is retried on any worker.
      </p>
      <TextField
        label="Name"
        hint="Workers connect to the queue by this name. Allowed characters: a-z A-Z 0-9 . _ -"
        error={error}
        hasInitialFocus
        isRequired
        value={name}
        onChange={setName}
      />
      <ChoiceField label="Start from" value={from} choices={START_CHOICES} onChange={setFrom} />
      <QueueFields
        form={form}
        defaultDeadLetterStream={deadLetterStreamName(source.stream, name || 'NAME')}
        onChange={setForm}
      />
      <FilterField source={source} input={filterInput} />
    </ActionDialog>
  );
}

interface QueueDialogProps {
  source: StreamRef;
  name: string;
  onClose: () => void;
}

export function QueueSettingsDialog({
  source,
  name,
  settings,
  onClose,
}: QueueDialogProps & { settings: QueueSettings }) {
  const defaultDeadLetterStream = deadLetterStreamName(source.stream, name);
  // The settings when the dialog opened. Other users may change them in the meantime.
  const [before] = useState(() => formOf(settings, defaultDeadLetterStream));
  const [form, setForm] = useState(before);
  const tenantArgs = useTenantArgs(source.tenant);
  const desired = mergedForm(before, form, formOf(settings, defaultDeadLetterStream));
  const args = settingsArgs(before, form);
  const isReady = args.length > 0 && Object.keys(formErrors(form)).length === 0;
  return (
    <ActionDialog
      title={`Settings for ${name}`}
      verb="Save"
      command={isReady ? ['queue', 'update', source.stream, name, ...args, ...tenantArgs] : undefined}
      isReady={isReady}
      method={QueueService.method.putQueue}
      request={{ stream: { ...source }, group: name, settings: settingsOf(desired) }}
      onClose={onClose}
    >
      <QueueFields form={form} defaultDeadLetterStream={defaultDeadLetterStream} onChange={setForm} />
    </ActionDialog>
  );
}

/** Returns dead letters to the queue for another attempt. */
export function RedriveDialog({
  source,
  name,
  initialMax,
  onClose,
}: QueueDialogProps & { initialMax?: number }) {
  const [max, setMax] = useState(String(initialMax ?? ''));
  const [done, setDone] = useState<RedriveResponse>();
  const tenantArgs = useTenantArgs(source.tenant);
  const error = max === '' || /^[1-9]\d{0,8}$/.test(max) ? undefined : 'Enter a whole number, 1 or greater.';
  if (done !== undefined) {
    return (
      <Dialog key="done" title={`Retry result for ${name}`} onClose={onClose}>
        {describeRedrive(done).map((text) => (
          <p key={text}>{text}</p>
        ))}
        <ResultFooter label="Done" onClick={onClose} />
      </Dialog>
    );
  }
  return (
    <ActionDialog
      title={`Retry dead letters of ${name}`}
      verb="Retry"
      command={[
        'queue',
        'redrive',
        source.stream,
        name,
        ...(max === '' || error !== undefined ? [] : ['--max', max]),
        ...tenantArgs,
      ]}
      isReady={error === undefined}
      method={QueueService.method.redrive}
      request={{ stream: { ...source }, group: name, maxEvents: Number(max) }}
      onSuccess={setDone}
      onClose={onClose}
    >
      <p>
        Events in the dead-letter queue are delivered to workers again, oldest first, with their attempt count
        reset. Fix the cause of the failures first.
      </p>
      <TextField
        label="Maximum events"
        hint="Enter a small number to test the fix. Leave empty for all dead letters that have not been retried yet."
        placeholder="all"
        inputMode="numeric"
        error={error}
        hasInitialFocus
        value={max}
        onChange={setMax}
      />
    </ActionDialog>
  );
}
