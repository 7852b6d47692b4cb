// Converts a tenant's survival setting to and from form values, and builds the command that sets it.

import { Survival_Goal, type SurvivalStatus, type Tenant } from '../gen/meridian/v1/access_pb';
import type { Tone } from '../ui/status-badge';

/** The values of the options of `meridian tenant update`. Lists are comma-separated. */
export interface SurvivalForm {
  survive: 'region' | 'none';
  /** Empty leaves the home where it is, so that saving never undoes a failover. */
  home: string;
  preferredRegions: string;
  excludedStreams: string;
}

const names = (text: string) => text.split(/[\s,]+/).filter((name) => name !== '');

export function toSurvivalForm({ survival }: Pick<Tenant, 'survival'>): SurvivalForm {
  return {
    survive: survival?.goal === Survival_Goal.REGION ? 'region' : 'none',
    home: '',
    preferredRegions: survival?.preferredRegions.join(', ') ?? '',
    excludedStreams: survival?.excludedStreams.join(', ') ?? '',
  };
}

export function survivalRequest({ survive, home, preferredRegions, excludedStreams }: SurvivalForm) {
  if (survive === 'none') return { survival: {} };
  const survival = {
    goal: Survival_Goal.REGION,
    preferredRegions: names(preferredRegions),
    excludedStreams: names(excludedStreams),
  };
  return { survival, home };
}

/** Returns the options of `tenant update` for the changed values. */
export function survivalArgs(before: SurvivalForm, after: SurvivalForm): string[] {
  const option = (flag: string, field: keyof SurvivalForm) => {
    const value = names(after[field]).join(',');
    return value === names(before[field]).join(',') ? [] : [flag, value];
  };
  if (after.survive === 'none') return option('--survive', 'survive');
  const lists = [
    ...option('--prefer-regions', 'preferredRegions'),
    ...option('--exclude-streams', 'excludedStreams'),
  ];
  const goal = before.survive === 'none' || lists.length > 0 ? ['--survive', 'region'] : [];
  return [...goal, ...lists, ...option('--home', 'home')];
}

export function describeSurvivalStatus({
  home,
  movingTo,
  inSync,
}: Pick<SurvivalStatus, 'home' | 'movingTo' | 'inSync'>): [Tone, string] {
  if (movingTo !== '') return ['busy', movingTo === home ? 'Starting' : `Moving to ${movingTo}`];
  return inSync ? ['good', 'In sync'] : ['bad', 'Out of sync: cannot fail over'];
}
