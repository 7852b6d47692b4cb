// Converts the link settings form to an update, and describes the forecast of missed events.

import type { LinkSettings, PreviewLinkUpdateResponse } from '../gen/meridian/v1/links_pb';
import { formatByteRate, formatDuration } from '../text/format';
import { formatLocalTime } from '../text/timestamps';

const KIB = 1024;
/** Later gaps get no warning, as in the CLI. */
const GAP_WARNING_HORIZON_MS = 90 * 86_400_000;

export interface LinkForm {
  /** The bandwidth limit in MiB per second. Empty means no limit. */
  limit: string;
  compression: 'on' | 'off';
}

export interface LinkChange {
  update: { maxBytesPerSecond?: bigint; removeLimit?: boolean; compression?: boolean };
  /** The equivalent options of `meridian link set`. Empty if nothing changes. */
  options: string[];
}

export function toLinkForm(link: Pick<LinkSettings, 'maxBytesPerSecond' | 'compression'>): LinkForm {
  const mib = link.maxBytesPerSecond === undefined ? undefined : Number(link.maxBytesPerSecond) / KIB / KIB;
  return {
    limit: mib === undefined ? '' : String(Number(mib.toFixed(3))),
    compression: link.compression ? 'on' : 'off',
  };
}

/**
 * Returns only the edited settings, so that another operator's changes are kept. `undefined` if the limit is invalid.
 */
export function linkChange(before: LinkForm, after: LinkForm): LinkChange | undefined {
  const change: LinkChange = { update: {}, options: [] };
  if (after.limit !== before.limit && after.limit === '') {
    change.update.removeLimit = true;
    change.options.push('--limit', 'none');
  } else if (after.limit !== before.limit) {
    const kib = /^\d{0,9}\.?\d{1,9}$/.test(after.limit) ? Math.round(Number(after.limit) * KIB) : 0;
    if (kib < 1 || !Number.isSafeInteger(kib * KIB)) return undefined;
    change.update.maxBytesPerSecond = BigInt(kib * KIB);
    change.options.push('--limit', kib % KIB === 0 ? `${kib / KIB}MiB` : `${kib}KiB`);
  }
  if (after.compression !== before.compression) {
    change.update.compression = after.compression === 'on';
    change.options.push('--compression', after.compression);
  }
  return change;
}

/** Lists the risks of the previewed settings. `nowMs` is the cluster's time. */
export function linkWarnings(preview: PreviewLinkUpdateResponse, nowMs: number): string[] {
  const { link, publishedBytesPerSecond: rate, gapAtMs, gapStream } = preview;
  if (link === undefined || (!link.paused && link.maxBytesPerSecond === undefined)) return [];
  const { origin, region, maxBytesPerSecond: limit } = link;
  return [
    rate === undefined &&
      `There is no forecast of missed events, because ${origin} has not reported its publish rate.`,
    rate !== undefined &&
      limit !== undefined &&
      limit < rate &&
      `The limit is below the publish rate of ${origin}, ${formatByteRate(Number(rate))}. The lag will keep growing${link.compression ? ', unless compression makes up the difference' : ''}.`,
    gapAtMs !== undefined &&
      Number(gapAtMs) - nowMs <= GAP_WARNING_HORIZON_MS &&
      gapStream !== undefined &&
      `Region ${region} can start to miss events in ${formatDuration(Math.max(0, Number(gapAtMs) - nowMs))} (${formatLocalTime(gapAtMs)}). At the current publish rate, retention in ${origin} then deletes events of ${gapStream.tenant}/${gapStream.stream} before they are replicated.`,
  ].filter((warning) => warning !== false);
}
