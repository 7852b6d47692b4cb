// Converts the "Add region" form into a request and the equivalent command.

export interface RegionForm {
  name: string;
  /** Node IDs, separated by commas or spaces. */
  founders: string;
  isWitness: boolean;
  /** The time from which events are copied, in UTC. `undefined` copies all events. */
  from: string | undefined;
}

export function foundersError({ founders }: RegionForm): string | undefined {
  return splitIds(founders).every((id) => /^\d{1,9}$/.test(id))
    ? undefined
    : 'Enter node IDs, such as 4, 5, 6.';
}

/** Returns `undefined` while the form is incomplete or invalid. */
export function planRegion(form: RegionForm) {
  const { name, isWitness } = form;
  const founders = splitIds(form.founders).map(Number);
  if (name === '' || founders.length === 0 || foundersError(form) !== undefined) return undefined;
  const from = isWitness ? undefined : form.from;
  return {
    request: {
      name,
      founders,
      witness: isWitness,
      historyFromMs: BigInt(from === undefined ? 0 : Date.parse(from)),
    },
    command: [
      ...['region', 'add', name, '--founders', founders.join(',')],
      ...(isWitness ? ['--witness'] : []),
      ...(from === undefined ? [] : ['--from', from]),
    ],
  };
}

function splitIds(text: string): string[] {
  return text.split(/[\s,]+/).filter((id) => id !== '');
}
