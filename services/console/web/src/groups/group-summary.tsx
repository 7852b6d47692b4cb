import type { Group, GroupLag } from '../gen/meridian/v1/groups_pb';
import type { GroupStats } from '../gen/meridian/v1/stats_pb';
import { formatLastCommit, formatOldestAge } from '../streams/groups/groups';
import { formatBytes, formatCount, formatDuration, pluralise } from '../text/format';
import { Figure, Figures } from '../ui/figures';

function lagNote({ events, bytes, goneInMs }: GroupLag): string {
  if (events === 0n) return 'up to date';
  return `${formatBytes(bytes)}${goneInMs === undefined ? '' : `, caught up in ${formatDuration(goneInMs)}`}`;
}

/** The key figures of a group or queue. */
export function GroupSummary({ figures }: { figures: Group | GroupStats }) {
  const { lag, members, committedMs, queueCounts: counts } = figures;
  return (
    <Figures>
      <Figure name="Lag" note={lag && lagNote(lag)}>
        {lag ? pluralise(lag.events, 'event') : 'Unknown'}
      </Figure>
      <Figure name="Lag age" note="oldest pending event">
        {lag ? formatOldestAge(lag) : 'Unknown'}
      </Figure>
      {counts === undefined ? (
        <>
          <Figure name="Members">
            {formatCount(typeof members === 'number' ? members : members.length)}
          </Figure>
          <Figure name="Last commit">{formatLastCommit(committedMs, Date.now())}</Figure>
        </>
      ) : (
        <>
          <Figure name="In flight" note="leased to workers">
            {formatCount(counts.leased)}
          </Figure>
          <Figure
            name="Delayed"
            note={counts.behindKeys > 0n && `${formatCount(counts.behindKeys)} more blocked by key`}
          >
            {formatCount(counts.delayed)}
          </Figure>
          <Figure name="Scheduled" note="not due yet">
            {formatCount(counts.scheduled)}
          </Figure>
          <Figure
            name="Dead letters"
            note={counts.redriven > 0n && `${formatCount(counts.redriven)} being retried`}
          >
            <span className={counts.dead > 0n ? 'wrong' : undefined}>{formatCount(counts.dead)}</span>
          </Figure>
        </>
      )}
    </Figures>
  );
}
