import { Link } from '@tanstack/react-router';
import type { HomeSegment, Stream } from '../gen/meridian/v1/streams_pb';
import { formatCount } from '../text/format';
import { DescriptionList } from '../ui/description-list';
import { Panel } from '../ui/page';
import { StatusBadge } from '../ui/status-badge';
import { Time } from '../ui/time';
import { SEGMENT_KINDS } from './home';

/** Shows a stream's home, a move in progress, and the latest segments or the voters. */
export function HomePanel({ stream: { name, settings, home } }: { stream: Stream }) {
  if (home === undefined || settings?.home === undefined) return null;
  const { region, automaticFailover } = settings.home;
  const hasVoters = home.voters.length > 0;
  const sameHomeChange = hasVoters ? 'Starting a new term' : 'Appending late events';
  return (
    <Panel title="Home">
      <DescriptionList
        rows={[
          ['Home region', region],
          [
            'Move in progress',
            home.movingTo !== '' && (
              <StatusBadge key="move" tone="busy">
                {home.movingTo === region ? sameHomeChange : `Moving to ${home.movingTo}`} (
                {hasVoters ? 'delivery of new events' : 'publishing'} is paused)
              </StatusBadge>
            ),
          ],
          [
            'Survives region loss',
            home.failsOverWithTenant && (
              <Link key="tenant" to="/access/tenants" search={{ q: name?.tenant }}>
                with tenant {name?.tenant}
              </Link>
            ),
          ],
          ['Voters', home.voters.join(', ')],
          ['Automatic failover', automaticFailover ? 'on' : 'off'],
          [hasVoters ? 'Term' : 'Term (Kafka leader epoch)', formatCount(home.term)],
        ]}
      />
      {home.segments.length > 0 && <Segments segments={home.segments} />}
    </Panel>
  );
}

function Segments({ segments }: { segments: readonly HomeSegment[] }) {
  return (
    <>
      <h3>Recent segments, newest first</h3>
      <div className="table-frame">
        <table className="data">
          <thead>
            <tr>
              <th scope="col">Written in</th>
              <th scope="col">Kind</th>
              <th scope="col" className="number">
                Events
              </th>
              <th scope="col">Ended</th>
            </tr>
          </thead>
          <tbody>
            {[...segments].reverse().map(({ region, kind, events, endedAtMs, quarantined }) => (
              <tr key={`${endedAtMs} ${region} ${kind}`}>
                <td>{region}</td>
                <td>{quarantined ? 'Hidden from readers' : (SEGMENT_KINDS[kind] ?? 'Unknown')}</td>
                <td className="number">{formatCount(events)}</td>
                <td>
                  <Time at={endedAtMs} />
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </>
  );
}
