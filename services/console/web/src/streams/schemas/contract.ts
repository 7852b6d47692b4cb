// A stream's contract: its subjects, its labels and the CLI command that changes it.

import { SchemaEnforcement, type StreamContract } from '../../gen/meridian/v1/schemas_pb';

export type EventPart = 'key' | 'value';
export type ContractFields = Omit<StreamContract, '$typeName' | '$unknown'>;

/** The subject name that accepts the schemas of all subjects. */
export const ANY_SUBJECT = '*';

export const ENFORCEMENT_CHOICES = [
  [SchemaEnforcement.UNSPECIFIED, 'Off'],
  [SchemaEnforcement.ID, 'Schema ID is known'],
  [SchemaEnforcement.PAYLOAD, 'Payload is valid'],
] as const;

const ENFORCEMENT_ARGS = {
  [SchemaEnforcement.UNSPECIFIED]: 'off',
  [SchemaEnforcement.ID]: 'id',
  [SchemaEnforcement.PAYLOAD]: 'payload',
};

export function subjectOf(contract: ContractFields, stream: string, part: EventPart): string {
  return contract[`${part}Subject`] || `${stream}-${part}`;
}

export function describeEnforcement(contract: ContractFields, part: EventPart): string {
  const enforcement = contract[`${part}Enforcement`];
  const name = ENFORCEMENT_CHOICES.find(([choice]) => choice === enforcement)?.[1] ?? 'Unknown';
  const isReported = contract.reportOnly && enforcement !== SchemaEnforcement.UNSPECIFIED;
  return isReported ? `${name} (report only)` : name;
}

/** Returns the options of `meridian schema contract` for the edited fields. */
export function contractArgs(edits: Partial<ContractFields>): string[] {
  const enforcement = (value: SchemaEnforcement | undefined) =>
    value === undefined ? undefined : ENFORCEMENT_ARGS[value];
  const options = {
    owner: edits.owner,
    description: edits.description,
    'value-enforcement': enforcement(edits.valueEnforcement),
    'value-subject': edits.valueSubject,
    'key-enforcement': enforcement(edits.keyEnforcement),
    'key-subject': edits.keySubject,
    'report-only': edits.reportOnly,
  };
  // With `=`, a value may be empty or start with a hyphen.
  return Object.entries(options).flatMap(([name, value]) =>
    value === undefined ? [] : [`--${name}=${value}`],
  );
}
