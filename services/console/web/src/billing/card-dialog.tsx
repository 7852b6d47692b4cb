import { useNavigate } from '@tanstack/react-router';
import { useState } from 'react';
import { useRpcMutation, useRpcQuery } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import type { RateCard } from '../gen/meridian/v1/terms_pb';
import { Field } from '../ui/field';
import { FormDialog } from '../ui/form-dialog';
import { TextField } from '../ui/text-field';
import { LinesField } from './components';
import { BILLING } from './queries';

const MAX_BYTES = 64 * 1024;
const EXAMPLE = `currency = "EUR"

[[period]]
from = 2026-01-01

[[period.price]]
meter = "ingress"
unit = "GiB"
price = 0.05
`;

/** Creates or edits a rate card from typed or uploaded text. The node validates it. */
export function CardDialog({ before, onClose }: { before?: RateCard; onClose: () => void }) {
  const apply = useRpcMutation(BILLING.putRateCard);
  const navigate = useNavigate();
  const [name, setName] = useState(before?.name ?? '');
  const [text, setText] = useState(before?.text ?? EXAMPLE);
  const [fileError, setFileError] = useState<string>();
  const isReady = name !== '' && text.trim() !== '';
  const known = useRpcQuery(BILLING.listRateCards, { name }, { enabled: isReady }).data?.rateCards[0];
  const dryRun = useDryRun(isReady ? [propose(BILLING.putRateCard, { name, text })] : []);
  const write = (to: string) => {
    apply.reset();
    setFileError(undefined);
    setText(to);
  };
  const load = (file: File | undefined) => {
    if (file === undefined) return;
    if (file.size > MAX_BYTES) setFileError('A rate card must be at most 64 KiB.');
    else file.text().then(write, () => setFileError('Cannot read the file.'));
  };
  const run = () =>
    apply.run({ name, text }, () => void navigate({ to: '/billing/cards/$name', params: { name } }));
  const line = /\bline (\d+): /.exec((apply.apiError ?? dryRun.answer?.error)?.message ?? '')?.[1];
  const lineError =
    line === undefined ? undefined : `Line ${line}: ${text.split('\n')[Number(line) - 1] ?? ''}`;
  return (
    <FormDialog
      title={before ? `Edit rate card ${name}` : 'Create rate card'}
      verb="Apply"
      wide
      command={isReady ? ['rate-card', 'apply', name, `${name}.toml`] : undefined}
      dryRun={dryRun}
      mutation={apply}
      onSubmit={run}
      onClose={onClose}
    >
      <div className="fields">
        {before === undefined && (
          <TextField
            label="Name"
            isRequired
            value={name}
            onChange={(to) => {
              apply.reset();
              setName(to);
            }}
          />
        )}
        <Field label="Upload file" error={fileError}>
          {(control) => (
            <input
              {...control}
              type="file"
              accept=".toml,text/plain"
              onChange={(event) => load(event.target.files?.[0])}
            />
          )}
        </Field>
      </div>
      <LinesField
        label="Definition"
        hint="TOML format. Prices cannot change for months that are already invoiced: add a new period instead."
        error={lineError}
        rows={14}
        value={text}
        onChange={write}
      />
      {known !== undefined && (
        <p>
          This replaces version {String(known.version)} of {name} for all months that are not yet invoiced.
        </p>
      )}
    </FormDialog>
  );
}
