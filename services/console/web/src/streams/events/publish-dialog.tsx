import { useState } from 'react';
import { useRpcMutation } from '../../api/calls';
import { EventService, type PublishResponse } from '../../gen/meridian/v1/events_pb';
import type { Stream } from '../../gen/meridian/v1/streams_pb';
import { formatBytes, formatCount } from '../../text/format';
import { Field } from '../../ui/field';
import { FormDialog } from '../../ui/form-dialog';
import { StatusBadge } from '../../ui/status-badge';
import { TextField } from '../../ui/text-field';
import { useTenantArgs } from '../tenants';
import { buildEvent, headersError, MAX_EVENT_BYTES } from './draft-event';
import { sizeOf } from './item';
import { toPublishJson } from './json-lines';

/** For a longer event, the dialog suggests publishing from a file. */
const MAX_COMMAND_LENGTH = 4000;

/** Unpublished input by stream ID, kept because a dialog is easily closed by accident. */
const drafts = new Map<bigint, Draft>();

interface Draft {
  key: string;
  value: string;
  hasValue: boolean;
  headers: string;
}

/** Publishes one event, and stays open for the next. */
export function PublishDialog({ stream: { name, id }, onClose }: { stream: Stream; onClose: () => void }) {
  const publish = useRpcMutation(EventService.method.publish);
  const [draft, setDraft] = useState(drafts.get(id) ?? { key: '', value: '', hasValue: true, headers: '' });
  const { key, value, hasValue, headers } = draft;
  const updateDraft = (inputText: Partial<Draft>) => {
    const next = { ...draft, ...inputText };
    drafts.set(id, next);
    setDraft(next);
  };
  const [response, setResponse] = useState<PublishResponse>();
  const tenantArgs = useTenantArgs(name?.tenant ?? '');
  const event = buildEvent(key, hasValue ? value : undefined, headers);
  const size = sizeOf(event);
  const line = toPublishJson(event);
  return (
    <FormDialog
      title={`Publish to ${name?.stream}`}
      verb="Publish"
      command={
        line.length > MAX_COMMAND_LENGTH
          ? undefined
          : ['publish', name?.stream ?? '', '--with-metadata', ...tenantArgs]
      }
      input={line}
      isReady={size <= MAX_EVENT_BYTES && headersError(headers) === undefined}
      mutation={publish}
      onSubmit={() =>
        publish.run({ stream: name, streamId: id, events: [event] }, (result) => {
          drafts.delete(id);
          setResponse(result);
        })
      }
      onClose={onClose}
    >
      <TextField
        label="Key"
        hint="Optional. Events with the same key stay in order."
        hasInitialFocus
        value={key}
        onChange={(to) => updateDraft({ key: to })}
      />
      <Field
        label="Value"
        hint={`${formatBytes(size)} of the ${formatBytes(MAX_EVENT_BYTES)} limit, including key and headers.`}
        error={
          size > MAX_EVENT_BYTES
            ? `The event is too large: ${formatBytes(size)} exceeds the limit of ${formatBytes(MAX_EVENT_BYTES)}.`
            : undefined
        }
      >
        {(control) => (
          <textarea
            {...control}
            rows={6}
            spellCheck={false}
            disabled={!hasValue}
            value={hasValue ? value : ''}
            onChange={(change) => updateDraft({ value: change.target.value })}
          />
        )}
      </Field>
      <label className="check">
        <input
          type="checkbox"
          checked={!hasValue}
          onChange={(change) => updateDraft({ hasValue: !change.target.checked })}
        />
        Null value (a tombstone, which marks the key as deleted)
      </label>
      <Field label="Headers" hint="One NAME=VALUE per line." error={headersError(headers)}>
        {(control) => (
          <textarea
            {...control}
            rows={2}
            spellCheck={false}
            value={headers}
            onChange={(change) => updateDraft({ headers: change.target.value })}
          />
        )}
      </Field>
      {line.length > MAX_COMMAND_LENGTH && (
        <p className="muted">
          To publish this event with the CLI, save the value to a file and run{' '}
          <code>meridian publish {name?.stream} --file FILE --verbatim</code>.
        </p>
      )}
      {response !== undefined && !publish.isBusy && publish.apiError === undefined && (
        <Outcome answer={response} />
      )}
    </FormDialog>
  );
}

function Outcome({ answer: response }: { answer: PublishResponse }) {
  const result = response.results[0]?.result;
  if (result?.case === 'position') {
    const { lane, offset } = result.value;
    return (
      <p role="status">
        <StatusBadge tone="good">
          Published: partition {lane?.partition}, offset {formatCount(offset)}
        </StatusBadge>
      </p>
    );
  }
  return (
    <p role="alert" className="wrong">
      Publish failed: {result?.case === 'error' ? result.value.message : 'the node gave no reason'}
    </p>
  );
}
