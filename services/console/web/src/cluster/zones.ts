// Describes whether a region would stay writable after losing a zone.

import { type WorldRegion, ZoneSurvival_State } from '../gen/meridian/v1/cluster_pb';
import type { Tone } from '../ui/status-badge';
import { isUnreachable } from './data-at-risk';
import { atSentenceStart, formatList, type NodeNames, withNodeNames } from './node-names';

export interface ZoneVerdict {
  tone: Tone;
  summary: string;
  /** Sentences that give the reasons, and then the remedy. */
  details: string[];
}

export function describeZoneSurvival(region: WorldRegion, nameOf: NodeNames): ZoneVerdict {
  const survival = isUnreachable(region) ? undefined : region.zoneSurvival;
  switch (survival?.state) {
    case ZoneSurvival_State.SURVIVES:
      return {
        tone: 'good',
        summary: 'survives the loss of a zone',
        details: [`The nodes are in zones ${formatList(survival.zones)}.`],
      };
    case ZoneSurvival_State.AT_RISK:
      return {
        tone: 'bad',
        summary: 'does not survive the loss of a zone',
        details: [...survival.reasons, survival.remedy].map((phrase) => toSentence(phrase, nameOf)),
      };
    case ZoneSurvival_State.NO_ZONES:
      return {
        tone: 'quiet',
        summary: 'no zones',
        details: [
          'To spread replicas over zones, set node.zone on each node, and finalise any pending upgrade.',
        ],
      };
    default: {
      const cause = isUnreachable(region) ? 'is unreachable' : 'does not report its zones';
      return { tone: 'unknown', summary: 'unknown', details: [`The region ${cause}.`] };
    }
  }
}

function toSentence(phrase: string, nameOf: NodeNames): string {
  const text = withNodeNames(phrase, nameOf);
  const startsWithName = /^node \d/.test(phrase);
  return `${startsWithName ? atSentenceStart(text) : text.charAt(0).toUpperCase() + text.slice(1)}.`;
}
