import { useMemo } from 'react';
import type { NodeNames } from '../cluster/node-names';
import { formatCount, pluralise } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { StatusBadge } from '../ui/status-badge';
import type { Replica, ShardRow } from './shards';

interface ShardsTableProps {
  rows: readonly ShardRow[];
  nameOf: NodeNames;
  sort: string | undefined;
  onSort: (sort: string | undefined) => void;
  /** `undefined` if the caller cannot move replicas. */
  onMove: ((shard: string) => void) | undefined;
}

export function ShardsTable({ rows, nameOf, sort, onSort, onMove }: ShardsTableProps) {
  const columns = useMemo<Column<ShardRow>[]>(() => {
    const tableColumns: Column<ShardRow>[] = [
      {
        id: 'shard',
        header: 'Shard',
        sortBy: ({ name }) => name,
        cell: ({ name, isOwn }) => (
          <span className="nowrap">
            {name} {!isOwn && <span className="muted">mirror</span>}
          </span>
        ),
      },
      {
        id: 'leader',
        header: 'Leader',
        sortBy: ({ leader }) => leader,
        cell: ({ leader }) =>
          leader === undefined ? <StatusBadge tone="bad">none</StatusBadge> : nameOf(leader),
      },
      {
        id: 'replicas',
        header: 'Followers',
        cell: ({ replicas }) => {
          const followers = replicas.filter(({ role }) => role !== 'leader');
          return followers.length === 0 ? (
            <span className="muted">none</span>
          ) : (
            followers.map((entry) => <Follower key={entry.node} name={nameOf(entry.node)} replica={entry} />)
          );
        },
      },
      {
        id: 'end',
        header: 'Log entries',
        numeric: true,
        sortBy: ({ end }) => end,
        cell: ({ end }) => formatCount(end),
      },
      {
        id: 'epoch',
        header: 'Leader epoch',
        numeric: true,
        sortBy: ({ epoch }) => epoch,
        cell: ({ epoch }) => formatCount(epoch),
      },
      {
        id: 'state',
        header: 'Status',
        sortBy: ({ isChanging }) => Number(isChanging),
        cell: ({ isChanging, replicas }) =>
          replicas.some(({ isDamaged }) => isDamaged) ? (
            <StatusBadge tone="bad">damaged</StatusBadge>
          ) : isChanging ? (
            <StatusBadge tone="busy">reconfiguring</StatusBadge>
          ) : (
            ''
          ),
      },
    ];
    if (onMove !== undefined) {
      tableColumns.push({
        id: 'actions',
        header: 'Actions',
        cell: ({ name }) => (
          <button
            type="button"
            className="small"
            aria-label={`Move a replica of ${name}`}
            onClick={() => onMove(name)}
          >
            Move
          </button>
        ),
      });
    }
    return tableColumns;
  }, [nameOf, onMove]);
  return (
    <DataTable
      label="Shards"
      columns={columns}
      rows={rows}
      rowKey={({ name }) => name}
      sort={sort}
      onSort={onSort}
    />
  );
}

function Follower({
  name,
  replica: { role, lacks, isLearner, isDamaged },
}: {
  name: string;
  replica: Replica;
}) {
  const roleNote = isLearner ? 'joining' : role === 'idle' ? 'idle' : undefined;
  const lagText =
    lacks === undefined
      ? 'lag unknown'
      : lacks === 0n
        ? undefined
        : `${pluralise(lacks, 'entry', 'entries')} behind`;
  const more = [roleNote, lagText, isDamaged && 'damaged'].filter(Boolean).join(', ');
  return (
    <div className="nowrap">
      {name} {more !== '' && <span className="muted">{more}</span>}
    </div>
  );
}
