// What single regions keep, if not the same as the others: what is typed, and the same as options of a command.

import { create } from '@bufbuild/protobuf';
import { type RegionRetention, RegionRetentionSchema } from '../gen/meridian/v1/streams_pb';
import { ageError, ageText, keepsLess, type Retention, retentionOf, sizeError, sizeText } from './retention';

/** By region. What is absent is as in the others. */
type OwnRetentions = Readonly<Record<string, Retention>>;
/** All that a stream's settings say of it. */
export type Keeping = Retention & { regionRetention?: OwnRetentions };

export interface OwnText {
  age: string;
  size: string;
}

/** By region, as it is typed. */
export type OwnTexts = ReadonlyMap<string, OwnText>;

export function ownTexts(own: OwnRetentions = {}): OwnTexts {
  return new Map(
    Object.entries(own).map(([region, { retentionMs, retentionBytes }]) => [
      region,
      { age: ageText(retentionMs), size: sizeText(retentionBytes) },
    ]),
  );
}

/** Undefined: something is wrong. A region of which nothing is said is left out: a node would refuse it. */
export function ownOf(texts: OwnTexts): Record<string, RegionRetention> | undefined {
  const typed = [...texts].filter(([, { age, size }]) => `${age}${size}`.trim() !== '');
  if (typed.some(([, { age, size }]) => ageError(age, true) ?? sizeError(size, true))) return undefined;
  return Object.fromEntries(
    typed.map(([region, { age, size }]) => [region, create(RegionRetentionSchema, retentionOf(age, size))]),
  );
}

/** The options that change one into the other. */
export function ownWords(before: Keeping, after: Keeping): string[] {
  return named(before, after).flatMap((region) => {
    const [had, { retentionMs, retentionBytes }] = [ownIn(before, region), ownIn(after, region)];
    // No option takes back one of the two: both go, and the other is given again.
    const isRemoved =
      (had.retentionMs !== undefined && retentionMs === undefined) ||
      (had.retentionBytes !== undefined && retentionBytes === undefined);
    const left = isRemoved ? {} : had;
    return [
      ...(isRemoved ? ['--remove-region-retention', region] : []),
      ...(retentionMs === left.retentionMs
        ? []
        : ['--region-retention', `${region}=${ageText(retentionMs)}`]),
      ...(retentionBytes === left.retentionBytes
        ? []
        : ['--region-retention-bytes', `${region}=${sizeText(retentionBytes)}`]),
    ];
  });
}

/** Whether any region may keep less than before. */
export function anyKeepsLess(before: Keeping, after: Keeping): boolean {
  const isLess = (region: string) => keepsLess(keptIn(before, region), keptIn(after, region));
  return keepsLess(before, after) || named(before, after).some(isLess);
}

function named(...all: Keeping[]): string[] {
  return [...new Set(all.flatMap(({ regionRetention = {} }) => Object.keys(regionRetention)))].sort();
}

function ownIn({ regionRetention = {} }: Keeping, region: string): Retention {
  return (Object.hasOwn(regionRetention, region) && regionRetention[region]) || {};
}

function keptIn(keeping: Keeping, region: string): Retention {
  const { retentionMs = keeping.retentionMs, retentionBytes = keeping.retentionBytes } = ownIn(
    keeping,
    region,
  );
  return { retentionMs, retentionBytes };
}
