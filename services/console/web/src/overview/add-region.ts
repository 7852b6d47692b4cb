// Converts the "Add region" form into a request and the equivalent command.

export interface RegionForm {
  name: string;
  /** Node IDs, separated by commas or spaces. */
  founders: string;
  isWitness: boolean;
  /** The time from which events are copied, in UTC. `undefined` copies all events. */
  from: string | undefined;
}

const NAME = /^[a-zA-Z0-9_][a-zA-Z0-9._-]{0,248}$/;

export function nameError(name: string): string | undefined {
  return name === '' || NAME.test(name)
    ? undefined
    : 'Use letters, digits, “.”, “_” and “-”, and do not start with “.” or “-”.';
}

export function foundersError({ founders, isWitness }: RegionForm): string | undefined {
  const ids = splitIds(founders);
  if (!ids.every((id) => /^[1-9]\d{0,4}$/.test(id))) return 'Enter node IDs, such as 4, 5, 6.';
  if (new Set(ids).size < ids.length) return 'Each ID can be listed only once.';
  return isWitness && ids.length > 1 ? 'A witness has exactly one node.' : undefined;
}

/** Returns `undefined` while the form is incomplete or invalid. */
export function planRegion(form: RegionForm) {
  const { name, isWitness } = form;
  const founders = splitIds(form.founders).map(Number);
  if (name === '' || founders.length === 0 || (nameError(name) ?? foundersError(form)) !== undefined)
    return undefined;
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
