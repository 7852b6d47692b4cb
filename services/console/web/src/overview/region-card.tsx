import { Link } from '@tanstack/react-router';
import { explainDataAtRisk, isUnreachable } from '../cluster/data-at-risk';
import { firstToFill, formatDiskFull, isFullSoon, usedFraction } from '../cluster/disk';
import { bucketMaxima, HOUR_MS, type Overview } from '../cluster/history';
import { MissedLink } from '../cluster/missed-link';
import { type NodeNames, withNodeNames } from '../cluster/node-names';
import { NODE_TONES, nodeState } from '../cluster/node-state';
import { RegionBadge } from '../cluster/region-badge';
import { describeZoneSurvival } from '../cluster/zones';
import type { RegionSample, WorldNode, WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { formatByteRate, formatDuration, formatEventRate, formatPercent, pluralise } from '../text/format';
import { useHistoryRange } from '../ui/history-range';
import { visibleRangeMs } from '../ui/history-series';
import { Icon } from '../ui/icon';
import { Sparkline } from '../ui/sparkline';
import { StatusBadge } from '../ui/status-badge';
import styles from './overview.module.css';

const MAX_BUCKETS = 60;

/** A bucket must be longer than the interval between samples, which is five minutes after the first hour. */
function bucketCount(rangeMs: number): number {
  return Math.min(MAX_BUCKETS, Math.floor(rangeMs / (rangeMs > HOUR_MS ? 360_000 : 15_000)));
}

interface RegionCardProps {
  region: WorldRegion;
  overview: Overview;
  /** The number of events that the region's consumers will never receive. */
  missed: number;
  nameOf: NodeNames;
}

/** A summary of one region on the Overview page. */
export function RegionCard({ region, overview, missed, nameOf }: RegionCardProps) {
  const { name, published, ageMs } = region;
  const isReachable = !isUnreachable(region);
  const range = useHistoryRange();
  const atRisk = explainDataAtRisk(region, overview.now.regions.length);
  const zones = describeZoneSurvival(region, nameOf);
  const history = overview.regions.get(name) ?? [];
  const visibleMs = visibleRangeMs(history, overview.nowMs, range.ms);
  const trend = (value: (sample: RegionSample) => number | undefined) =>
    bucketMaxima(history, overview.nowMs, visibleMs, bucketCount(visibleMs), value);
  const atRiskHistory = trend(({ atRiskEvents }) =>
    atRiskEvents === undefined ? undefined : Number(atRiskEvents),
  );
  // The history is sampled at intervals, so it may not have the current value yet.
  const currentAtRisk = atRisk.summary === 'unknown' ? undefined : Number(region.atRisk?.events ?? 0n);
  const knownAtRisk = [...atRiskHistory, currentAtRisk].filter((events) => events !== undefined);
  // The history starts afresh when all nodes of the region restart.
  const historyMs = overview.nowMs - Number(history[0]?.atMs ?? overview.nowMs);
  // A disk that fills within a day is flagged on its node's chip instead.
  const full = isReachable ? firstToFill(region.nodes) : undefined;
  return (
    <section className={styles.card} aria-label={`Region ${name}`}>
      <header>
        <h2>
          <Link to="/regions/$region" params={{ region: name }} className="truncate" title={name}>
            {name}
          </Link>
        </h2>
        <RegionBadge region={region} />
      </header>
      {!isReachable && (
        <p className={styles.age}>
          {ageMs === undefined
            ? 'No status reported yet'
            : `Last status reported ${formatDuration(ageMs)} ago`}
          {region.unreachable !== '' && `. Error: ${withNodeNames(region.unreachable, nameOf)}`}
        </p>
      )}
      {missed > 0 && (
        <p>
          <MissedLink region={name} events={missed} />
        </p>
      )}
      <div className={styles.loss}>
        <span className="muted">Data at risk (RPO){isReachable && ` if ${name} failed now`}</span>
        <strong className={`tone-${atRisk.tone}`}>
          <Icon name={atRisk.tone} /> {atRisk.summary}
        </strong>
        <span className="muted">{atRisk.details || '\u00a0'}</span>
      </div>
      <dl className={styles.lines}>
        <dt>Publish rate</dt>
        <dd>
          {published === undefined || !isReachable ? (
            'unknown'
          ) : (
            <>
              {formatEventRate(published.events)}{' '}
              <span className="muted nowrap">{formatByteRate(published.bytes)}</span>
            </>
          )}
        </dd>
        <dd>
          <Sparkline
            label={`Events published in ${name} over the last ${range.label}`}
            values={trend((sample) => sample.published?.events)}
          />
        </dd>
        <dt>Peak unmirrored, last {range.label}</dt>
        <dd>
          {knownAtRisk.length === 0 ? 'no data yet' : pluralise(Math.max(...knownAtRisk), 'event')}
          {historyMs > 0 && historyMs < 0.95 * range.ms && (
            <span className="muted"> in {formatDuration(historyMs)} of history</span>
          )}
        </dd>
        <dd>
          <Sparkline
            label={`Unmirrored events in ${name} over the last ${range.label}`}
            values={atRiskHistory}
          />
        </dd>
        {full?.node && !isFullSoon(full.usage) && (
          <>
            <dt>Disk forecast</dt>
            <dd>will be full {formatDiskFull(full.usage, overview.nowMs)}</dd>
            <dd className="muted">on {nameOf(full.node.id)}</dd>
          </>
        )}
      </dl>
      {(zones.tone === 'good' || zones.tone === 'bad') && (
        <p>
          <StatusBadge tone={zones.tone} title={zones.details.join(' ')}>
            {zones.summary}
          </StatusBadge>
        </p>
      )}
      <ul className={styles.nodes} aria-label={`Nodes in ${name}`}>
        {region.nodes.map((row) => (
          <NodeChip key={row.node?.id} row={row} nameOf={nameOf} />
        ))}
      </ul>
    </section>
  );
}

function NodeChip({ row: { node, usage }, nameOf }: { row: WorldNode; nameOf: NodeNames }) {
  if (node === undefined) return null;
  const state = nodeState(node);
  const used = usedFraction(usage);
  return (
    <li>
      <Link to="/node" search={{ id: node.id }} title={`node ${node.id}: ${state}`}>
        <span className={`tone-${NODE_TONES[state]}`}>
          <Icon name={NODE_TONES[state]} />
        </span>
        {nameOf(node.id)}
        {state !== 'live' && ` (${state})`}
        {used !== undefined &&
          state !== 'unknown' &&
          (isFullSoon(usage) ? (
            <StatusBadge tone="bad">disk full in {formatDuration(usage?.fullInMs ?? 0n)}</StatusBadge>
          ) : (
            <span className="muted">disk {formatPercent(used)} used</span>
          ))}
      </Link>
    </li>
  );
}
