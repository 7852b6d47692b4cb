// The form that edits a search: its conditions, time range and partition. It also selects the decoders.

import { Plus, Search, X } from 'lucide-react';
import { type FormEvent, useState } from 'react';
import { localZoneName } from '../../text/timestamps';
import type { EventPart } from '../schemas/contract';
import { DECODERS, type DecoderChoice, type DecoderName } from './decoders';
import styles from './events.module.css';
import {
  type Condition,
  hasName,
  isEmptyQuery,
  MAX_CONDITIONS,
  parseQuery,
  type SearchQuery,
} from './search-query';
import { parseTime } from './start-position';
import { toInputValue } from './time-field';

const TARGETS: Record<Condition['in'], string> = {
  any: 'Anywhere',
  key: 'Key',
  value: 'Value',
  header: 'Header',
  field: 'JSON field',
};
const COMPARISONS: Record<Condition['op'], string> = {
  contains: 'contains',
  equals: 'equals',
  exists: 'exists',
};
const NAME_INPUTS = {
  header: { 'aria-label': 'Header name', placeholder: 'Header name' },
  field: { 'aria-label': 'Field path', placeholder: 'Path, such as items[*].sku' },
};
const TIME_RANGES = {
  '': 'Any time',
  '-5m': 'Last 5 minutes',
  '-1h': 'Last hour',
  '-1d': 'Last 24 hours',
  '-7d': 'Last 7 days',
  custom: 'Custom range…',
};
const BLANK_CONDITION: Condition = { in: 'any', op: 'contains' };

interface Draft {
  where: Condition[];
  range: keyof typeof TIME_RANGES;
  /** The custom range, as the values of `datetime-local` inputs. */
  start: string;
  end: string;
  partition: string;
}

function toDraft({ where = [BLANK_CONDITION], since = '', until = '', partition }: SearchQuery): Draft {
  const toLocal = (time: string) => toInputValue(parseTime(time, Date.now()) ?? Number.NaN);
  const range = until === '' && since in TIME_RANGES ? (since as Draft['range']) : 'custom';
  return { where, range, start: toLocal(since), end: toLocal(until), partition: String(partition ?? '') };
}

function fromDraft({ where, range, start, end, partition }: Draft): SearchQuery {
  // `toJSON` returns null for an empty input.
  const [since, until] = range === 'custom' ? [start, end].map((time) => new Date(time).toJSON()) : [range];
  return parseQuery({ where, since, until, partition });
}

interface SearchFormProps {
  /** The search in the URL. The form discards its edits when this changes. */
  query: SearchQuery;
  partitions: number;
  decoders: DecoderChoice;
  onSearch: (query: SearchQuery) => void;
  /** A decoder applies at once, because it also changes how events are shown. */
  onDecoderChange: (part: EventPart, name: DecoderName) => void;
  onPreviewFilter: () => void;
}

export function SearchForm(props: SearchFormProps) {
  const { query, partitions, decoders, onSearch, onDecoderChange, onPreviewFilter } = props;
  // Remounting the form for each search would lose the focus.
  const queryKey = JSON.stringify(query);
  const [edited, setEdited] = useState({ queryKey, draft: toDraft(query) });
  if (edited.queryKey !== queryKey) setEdited({ queryKey, draft: toDraft(query) });
  const { draft } = edited;
  const { where } = draft;
  const edit = (change: Partial<Draft>) => setEdited({ queryKey, draft: { ...draft, ...change } });
  const submit = (event: FormEvent) => {
    event.preventDefault();
    onSearch(fromDraft(draft));
  };
  return (
    <form className={`panel ${styles.search}`} aria-label="Search events" onSubmit={submit}>
      {where.map((condition, index) => (
        <ConditionFields
          // biome-ignore lint/suspicious/noArrayIndexKey: the fields have no state of their own
          key={index}
          number={index + 1}
          condition={condition}
          onChange={(change) => edit({ where: where.with(index, { ...condition, ...change }) })}
          onRemove={where.length > 1 ? () => edit({ where: where.toSpliced(index, 1) }) : undefined}
        />
      ))}
      <div className="row">
        <button
          type="button"
          disabled={where.length >= MAX_CONDITIONS}
          onClick={() => edit({ where: [...where, BLANK_CONDITION] })}
        >
          <Plus className="icon" />
          Add condition
        </button>
        <Select
          label="Time range"
          options={Object.entries(TIME_RANGES)}
          value={draft.range}
          onChange={(range) => edit({ range })}
        />
        {draft.range === 'custom' && (
          <>
            <input
              type="datetime-local"
              step={1}
              aria-label={`Start time (${localZoneName()})`}
              value={draft.start}
              onChange={({ target }) => edit({ start: target.value })}
            />
            <span className="muted">to</span>
            <input
              type="datetime-local"
              step={1}
              aria-label={`End time (${localZoneName()})`}
              min={draft.start}
              value={draft.end}
              onChange={({ target }) => edit({ end: target.value })}
            />
            <span className="muted">{localZoneName()}</span>
          </>
        )}
        <Select
          label="Partition"
          options={[
            ['', 'All partitions'],
            ...Array.from({ length: partitions }, (_, index) => [`${index}`, `Partition ${index}`] as const),
          ]}
          value={draft.partition}
          onChange={(partition) => edit({ partition })}
        />
        {(['key', 'value'] as const).map((part) => (
          <Select
            key={part}
            label={`${TARGETS[part]} decoder`}
            options={Object.entries(DECODERS).map(
              ([name, { label }]) => [name, `${TARGETS[part]}s: ${label}`] as const,
            )}
            value={decoders[part]}
            onChange={(name) => onDecoderChange(part, name)}
          />
        ))}
        <span className="row to-end">
          <button type="button" onClick={onPreviewFilter}>
            Preview filter…
          </button>
          {!isEmptyQuery(query) && (
            <button type="button" onClick={() => onSearch(parseQuery({}))}>
              Clear search
            </button>
          )}
          <button type="submit" className="primary">
            <Search className="icon" />
            Search
          </button>
        </span>
      </div>
    </form>
  );
}

interface ConditionFieldsProps {
  number: number;
  condition: Condition;
  onChange: (change: Partial<Condition>) => void;
  onRemove: (() => void) | undefined;
}

function ConditionFields({ number, condition, onChange, onRemove }: ConditionFieldsProps) {
  return (
    <fieldset className={`row ${styles.condition}`} aria-label={`Condition ${number}`}>
      <Select
        label="Search in"
        options={Object.entries(TARGETS)}
        value={condition.in}
        onChange={(to) => onChange({ in: to, op: to === 'any' || to === 'value' ? 'contains' : 'equals' })}
      />
      {hasName(condition.in) && (
        <input
          {...NAME_INPUTS[condition.in]}
          required
          autoComplete="off"
          spellCheck={false}
          value={condition.name ?? ''}
          onChange={({ target }) => onChange({ name: target.value })}
        />
      )}
      <Select
        label="Comparison"
        options={Object.entries(COMPARISONS).filter(([op]) => op !== 'exists' || condition.in !== 'any')}
        value={condition.op}
        onChange={(op) => onChange({ op })}
      />
      {condition.op !== 'exists' && (
        <input
          data-search
          aria-label="Text"
          placeholder={condition.in === 'any' ? 'Search the keys, values and headers of all events' : 'Text'}
          autoComplete="off"
          spellCheck={false}
          value={condition.text ?? ''}
          onChange={({ target }) => onChange({ text: target.value })}
        />
      )}
      {onRemove && (
        <button type="button" className="plain" aria-label={`Remove condition ${number}`} onClick={onRemove}>
          <X className="icon" />
        </button>
      )}
    </fieldset>
  );
}

interface SelectProps<Value> {
  label: string;
  options: readonly (readonly [value: string, text: string])[];
  value: Value;
  onChange: (value: Value) => void;
}

/** A drop-down list whose options need no visible label. */
function Select<Value extends string>({ label, options, value, onChange }: SelectProps<Value>) {
  return (
    <select aria-label={label} value={value} onChange={({ target }) => onChange(target.value as Value)}>
      {options.map(([key, text]) => (
        <option key={key} value={key}>
          {text}
        </option>
      ))}
    </select>
  );
}
