// Parses per-region retention overrides, and builds the equivalent CLI arguments.

import { create } from '@bufbuild/protobuf';
import { type RegionRetention, RegionRetentionSchema } from '../gen/meridian/v1/streams_pb';
import {
  ageError,
  ageText,
  overrideText,
  parseRetention,
  type Retention,
  sizeError,
  sizeText,
} from './retention';

/** Overrides by region. A missing value falls back to the stream's default. */
type RegionOverrides = Readonly<Record<string, Retention>>;
/** A stream's default retention and its overrides. */
export type RetentionSettings = Retention & { regionRetention?: RegionOverrides };

export interface OverrideForm {
  age: string;
  size: string;
}

/** The form values by region. */
export type OverrideForms = ReadonlyMap<string, OverrideForm>;

export function overrideForms(regionOverride: RegionOverrides = {}): OverrideForms {
  return new Map(
    Object.entries(regionOverride).map(([region, { retentionMs, retentionBytes }]) => [
      region,
      { age: overrideText(ageText(retentionMs)), size: overrideText(sizeText(retentionBytes)) },
    ]),
  );
}

/**
 * Returns `undefined` if any input is invalid. Empty overrides are omitted, because a node would reject them.
 */
export function parseOverrides(searchTexts: OverrideForms): Record<string, RegionRetention> | undefined {
  const inputText = [...searchTexts].filter(([, { age, size }]) => `${age}${size}`.trim() !== '');
  if (inputText.some(([, { age, size }]) => ageError(age, true) ?? sizeError(size, true))) return undefined;
  return Object.fromEntries(
    inputText.map(([region, { age, size }]) => [
      region,
      create(RegionRetentionSchema, parseRetention(age, size)),
    ]),
  );
}

/** Returns the CLI arguments that change `before` into `after`. */
export function overrideArgs(before: RetentionSettings, after: RetentionSettings): string[] {
  return overriddenRegions(before, after).flatMap((region) => {
    const [previous, { retentionMs, retentionBytes }] = [
      overrideFor(before, region),
      overrideFor(after, region),
    ];
    // The CLI cannot remove only one of the two limits, so remove both and set the other again.
    const isRemoved =
      (previous.retentionMs !== undefined && retentionMs === undefined) ||
      (previous.retentionBytes !== undefined && retentionBytes === undefined);
    const left = isRemoved ? {} : previous;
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

function overriddenRegions(...all: RetentionSettings[]): string[] {
  return [...new Set(all.flatMap(({ regionRetention = {} }) => Object.keys(regionRetention)))].sort();
}

function overrideFor({ regionRetention = {} }: RetentionSettings, region: string): Retention {
  return (Object.hasOwn(regionRetention, region) && regionRetention[region]) || {};
}
