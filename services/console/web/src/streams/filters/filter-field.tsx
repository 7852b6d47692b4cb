// The field for a filter expression, which the node checks and previews while the user types.

import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { useBackend } from '../../api/backend';
import { call, toQueryResult } from '../../api/calls';
import { type ApiError, isPermanentError } from '../../api/errors';
import { GroupService } from '../../gen/meridian/v1/groups_pb';
import { Field } from '../../ui/field';
import { type StreamRef, sleep } from '../events/subscription';
import { escapeMultiline } from '../events/text';
import { option } from '../settings';
import { FilterPreview } from './filter-preview-view';
import styles from './filters.module.css';

const DEBOUNCE_MS = 300;
const RETRY_INTERVAL_MS = 2000;

export interface FilterInput {
  text: string;
  setText: (text: string) => void;
  /** The expression for a request. Empty means all events. */
  filter: string;
  /** The CLI option that sets a non-empty `filter`. */
  args: string[];
  /** Whether `filter` may be sent. Nodes before 0.4.0 fail the check, but would ignore the filter itself. */
  isAccepted: boolean;
  apiError: ApiError | undefined;
}

export function useFilterInput(initial = ''): FilterInput {
  const { transport } = useBackend();
  const [text, setText] = useState(initial);
  const filter = text.trim();
  const { data, apiError } = toQueryResult(
    useQuery({
      queryKey: ['filter check', filter],
      queryFn: async ({ signal }) => {
        await sleep(DEBOUNCE_MS, signal);
        signal.throwIfAborted();
        return call(transport, GroupService.method.checkFilter, { filter }, { signal });
      },
      enabled: filter !== '',
      gcTime: 0,
      refetchInterval: ({ state }) =>
        state.error !== null && !isPermanentError(state.error) && RETRY_INTERVAL_MS,
    }),
  );
  const args = filter === '' ? [] : option('--filter', filter);
  return { text, setText, filter, args, isAccepted: filter === '' || data !== undefined, apiError };
}

export function FilterField({ source, input }: { source: StreamRef; input: FilterInput }) {
  const { text, setText, filter, isAccepted, apiError } = input;
  return (
    <>
      <div className={styles.field}>
        <Field
          label="Filter"
          hint="A CEL expression over key, headers and value. Leave it empty to receive all events."
          error={apiError && errorText(apiError)}
        >
          {(control) => (
            <textarea
              {...control}
              rows={2}
              dir="ltr"
              placeholder={'headers.type == "refund" && value.amount > 100'}
              spellCheck={false}
              value={text}
              onChange={({ target }) => setText(target.value)}
            />
          )}
        </Field>
      </div>
      {filter !== '' && isAccepted && <FilterPreview source={source} filter={filter} />}
    </>
  );
}

function errorText({ reason, message, remedy }: ApiError): string {
  // The general remedy for an invalid argument adds nothing to the compiler's message.
  return escapeMultiline(reason === 'INVALID_ARGUMENT' ? message : `${message}\n${remedy}`);
}
