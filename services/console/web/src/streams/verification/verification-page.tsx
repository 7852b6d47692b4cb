import { getRouteApi } from '@tanstack/react-router';
import { useMemo } from 'react';
import { useTopology } from '../../cluster/use-topology';
import type { Stream } from '../../gen/meridian/v1/streams_pb';
import { formatBytes, formatCount, formatPercent, pluralise } from '../../text/format';
import { CommandLine } from '../../ui/command-line';
import { CopyButton } from '../../ui/copy-button';
import { type Column, DataTable } from '../../ui/data-table';
import { Panel } from '../../ui/page';
import { StaleDataNotice } from '../../ui/stale-data-notice';
import { StatusBadge, type Tone } from '../../ui/status-badge';
import { Time } from '../../ui/time';
import type { StreamRef } from '../events/subscription';
import { StreamFrame } from '../stream-frame';
import { useTenantArgs } from '../tenants';
import { canConverge, type LaneReport, type MirrorReport, type Report } from './report';
import { describeProblem, formatReport, listProblems, verdict, writers } from './report-text';
import { useVerification } from './use-verification';
import type { Progress } from './verify';

const route = getRouteApi('/streams/$tenant/$stream/proof');
/** Further problems appear only in the table. */
const MAX_LISTED_PROBLEMS = 6;

/** Verifies that all regions store the same bytes of a stream. */
export function VerificationPage() {
  const source = route.useParams();
  const { do: action } = route.useSearch();
  const navigate = route.useNavigate();
  return (
    <StreamFrame source={source} action={action} onAction={(to) => void navigate({ search: { do: to } })}>
      {(stream) => (
        <VerificationPanel key={`${source.tenant}/${source.stream}`} source={source} stream={stream} />
      )}
    </StreamFrame>
  );
}

function VerificationPanel({ source, stream }: { source: StreamRef; stream: Stream }) {
  const topology = useTopology();
  const { verification, start, stop } = useVerification(source, stream, topology.data);
  const tenantArgs = useTenantArgs(source.tenant);
  const isRunning = verification.status === 'running';
  return (
    <Panel title="Verify mirrors">
      <p>
        Checks that every region stores the same bytes. Each region reads the stream from disk and computes a
        digest for each lane (one region's events in one partition), and the digests are compared. Publishing
        takes priority over verification. Leaving this page cancels the check.
      </p>
      <div className="row">
        <button
          type="button"
          className={isRunning ? undefined : 'primary'}
          disabled={topology.data === undefined}
          onClick={isRunning ? stop : () => void start()}
        >
          {isRunning ? 'Stop' : verification.status === 'done' ? 'Verify again' : 'Verify'}
        </button>
      </div>
      <CommandLine words={['verify', source.stream, ...tenantArgs]} />
      <StaleDataNotice query={topology} />
      {verification.status === 'running' && <VerificationProgress progress={verification.progress} />}
      {verification.status === 'done' &&
        verification.excluded.map(({ tone, text }) => (
          <p key={text}>
            <StatusBadge tone={tone}>{text}</StatusBadge>
          </p>
        ))}
      {verification.status === 'done' && <Result report={verification.report} atMs={verification.atMs} />}
    </Panel>
  );
}

function VerificationProgress({ progress }: { progress: Progress | undefined }) {
  if (progress === undefined) return <p role="status">Fetching offsets from all regions…</p>;
  const { events, of, bytes: read } = progress;
  // The last batch can extend beyond the requested range.
  const part = of === 0n ? 1 : Math.min(1, Number(events) / Number(of));
  return (
    <div className="stack tight">
      <progress aria-label="Verification progress" max={1} value={part} />
      <p className="muted">
        {formatPercent(part)}: {formatBytes(read)} read ({pluralise(of, 'event')} to check across all regions)
      </p>
    </div>
  );
}

function Result({ report, atMs }: { report: Report; atMs: number }) {
  const problems = listProblems(report);
  const description = verdict(report);
  return (
    <>
      <div className="row" role="status">
        <strong>
          <StatusBadge tone={report.agree ? 'good' : canConverge(report) ? 'busy' : 'bad'}>
            {description.charAt(0).toUpperCase() + description.slice(1)}
          </StatusBadge>
        </strong>
        <Time at={atMs} />
        <CopyButton text={() => formatReport(report, atMs)} label="Copy result" />
      </div>
      {problems.length > 0 && (
        <ul>
          {problems.slice(0, MAX_LISTED_PROBLEMS).map((line) => (
            <li key={line}>{line}</li>
          ))}
          {problems.length > MAX_LISTED_PROBLEMS && (
            <li>and {formatCount(problems.length - MAX_LISTED_PROBLEMS)} more</li>
          )}
        </ul>
      )}
      {report.lanes.length > 0 && <Lanes report={report} />}
    </>
  );
}

function Lanes({ report }: { report: Report }) {
  const columns = useMemo<Column<LaneReport>[]>(() => {
    const writer = writers(report);
    return [
      {
        id: 'partition',
        header: 'Partition',
        numeric: true,
        width: '6rem',
        cell: ({ partition }) => partition,
      },
      { id: 'origin', header: 'Origin', cell: writer },
      ...report.regions.map(
        ({ region }, index): Column<LaneReport> => ({
          id: `in ${region}`,
          header: `Region ${region}`,
          cell: ({ copies }) => (
            <MirrorCell
              copy={copies[index]}
              isAlone={copies.filter(({ digest }) => digest !== undefined).length < 2}
            />
          ),
        }),
      ),
      {
        id: 'digest',
        header: 'Digest (BLAKE3)',
        cell: ({ agree, copies }) => {
          const digest = copies.find((copy) => copy.digest !== undefined)?.digest;
          return agree ? <code title={digest}>{digest?.slice(0, 16)}</code> : '–';
        },
      },
    ];
  }, [report]);
  // List lanes with problems first.
  const rows = useMemo(() => [...report.lanes].sort((a, b) => Number(a.agree) - Number(b.agree)), [report]);
  return (
    <DataTable
      label="Results by lane"
      columns={columns}
      rows={rows}
      rowKey={({ partition, origin, incarnation }) => `${partition} ${origin} ${incarnation}`}
    />
  );
}

const STATUS_LABELS: Readonly<Record<MirrorReport['status'], readonly [string, Tone]>> = {
  ok: ['identical', 'good'],
  behind: ['behind', 'busy'],
  differs: ['DIFFERS', 'bad'],
  damaged: ['DAMAGED', 'bad'],
  unreachable: ['unreachable', 'unknown'],
  refused: ['rejected', 'unknown'],
};

/** `isAlone` means that there was no other mirror to compare with. */
function MirrorCell({ copy, isAlone }: { copy: MirrorReport | undefined; isAlone: boolean }) {
  if (copy === undefined) return null;
  const [word, tone] =
    copy.status === 'ok' && isAlone ? (['readable', 'quiet'] as const) : STATUS_LABELS[copy.status];
  const lacks = copy.status === 'behind' ? ` by ${formatCount(copy.behindBy)}` : '';
  return (
    <StatusBadge tone={tone} title={describeProblem(copy)}>
      {word}
      {lacks}
      {copy.end !== undefined && copy.status === 'ok' && ` up to offset ${formatCount(copy.end)}`}
    </StatusBadge>
  );
}
