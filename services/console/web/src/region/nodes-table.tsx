import { Link } from '@tanstack/react-router';
import { useMemo } from 'react';
import { formatDiskFull, isFullSoon, usedFraction } from '../cluster/disk';
import { type NodeNames, numberedName } from '../cluster/node-names';
import { NODE_TONES, nodeState } from '../cluster/node-state';
import { formatRetained, isNearLimit, type RetainedData, retainedFraction } from '../cluster/retained-data';
import type { NodeUsage, WorldNode } from '../gen/meridian/v1/cluster_pb';
import { formatBytes, formatCount, formatPercent } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { StatusBadge } from '../ui/status-badge';
import { Time } from '../ui/time';
import { activeNodes } from './forecast';
import type { Action } from './region-search';
import type { ShardRow } from './shards';

interface NodesTableProps {
  rows: readonly WorldNode[];
  shards: readonly ShardRow[];
  /** The data that each node retains for lagging regions. */
  held: ReadonlyMap<number, RetainedData>;
  nameOf: NodeNames;
  /** The clock of the node that reported the disk usage. */
  nowMs: number;
  canOperate: boolean;
  onAction: (action: Action, node: number) => void;
}

export function NodesTable({ rows, shards, held, nameOf, nowMs, canOperate, onAction }: NodesTableProps) {
  const isRetaining = [...held.values()].some((entry) => retainedFraction(entry) > 0);
  const columns = useMemo<Column<WorldNode>[]>(() => {
    const tableColumns: Column<WorldNode>[] = [
      {
        id: 'node',
        header: 'Node',
        cell: ({ node }) =>
          node && (
            <span className="nowrap">
              <Link to="/node" search={{ id: node.id }}>
                {nameOf(node.id)}
              </Link>{' '}
              {nameOf(node.id) !== numberedName(node.id) && <span className="muted">ID {node.id}</span>}
            </span>
          ),
      },
      { id: 'state', header: 'Status', cell: (row) => <NodeStatus row={row} /> },
      { id: 'shards', header: 'Shards', cell: ({ node }) => <ShardCounts node={node?.id} shards={shards} /> },
      { id: 'disk', header: 'Disk', cell: ({ usage }) => <Disk usage={usage} nowMs={nowMs} /> },
      { id: 'version', header: 'Version', cell: ({ usage }) => usage?.version ?? 'unknown' },
      {
        id: 'started',
        header: 'Started',
        cell: ({ usage }) => (usage === undefined ? '' : <Time at={usage.startedAtMs} showUtc />),
      },
      { id: 'endpoint', header: 'Client address', cell: ({ node }) => <code>{node?.endpoint}</code> },
    ];
    if (isRetaining) {
      tableColumns.splice(4, 0, {
        id: 'held',
        header: 'Retained for lagging regions',
        cell: ({ node }) => <RetainedBytes held={held.get(node?.id ?? 0)} />,
      });
    }
    if (rows.some(({ node }) => node?.zone)) {
      tableColumns.splice(1, 0, {
        id: 'zone',
        header: 'Zone',
        cell: ({ node }) => <span className="nowrap">{node?.zone || 'none'}</span>,
      });
    }
    if (canOperate && rows.some((row) => nodeActions(row, rows).length > 0)) {
      tableColumns.push({
        id: 'actions',
        header: 'Actions',
        cell: (row) => (
          <span className="row">
            {nodeActions(row, rows).map(([action, text]) => (
              <button
                key={action}
                type="button"
                className={action === 'remove' ? 'small destructive' : 'small'}
                aria-label={`${text} ${nameOf(row.node?.id ?? 0)}`}
                onClick={() => onAction(action, row.node?.id ?? 0)}
              >
                {text}
              </button>
            ))}
          </span>
        ),
      });
    }
    return tableColumns;
  }, [rows, shards, nameOf, nowMs, held, isRetaining, canOperate, onAction]);
  return <DataTable label="Nodes" columns={columns} rows={rows} rowKey={({ node }) => String(node?.id)} />;
}

function NodeStatus({ row: { node } }: { row: WorldNode }) {
  if (node === undefined) return null;
  const state = nodeState(node);
  return (
    <>
      <StatusBadge tone={NODE_TONES[state]}>{state}</StatusBadge>
      {node.unreached.map((entry) => (
        <p key={entry.address} className="wrong">
          unreachable at its advertised address <code>{entry.address}</code>: {entry.why}
        </p>
      ))}
    </>
  );
}

function Disk({ usage, nowMs }: { usage: NodeUsage | undefined; nowMs: number }) {
  const used = usedFraction(usage);
  if (usage === undefined || used === undefined) return 'unknown';
  const full = formatDiskFull(usage, nowMs);
  return (
    <span className="nowrap">
      {formatPercent(used)} of {formatBytes(usage.diskBytes)}
      <br />
      {full === undefined ? (
        <span className="muted">
          {usage.fullInMs === undefined ? 'not growing' : 'not full within a year'}
        </span>
      ) : isFullSoon(usage) ? (
        <StatusBadge tone="bad">full {full}</StatusBadge>
      ) : (
        <span className="muted">full {full}</span>
      )}
    </span>
  );
}

function RetainedBytes({ held }: { held: RetainedData | undefined }) {
  if (held?.bytes === undefined) return 'unknown';
  if (held.bytes === 0) return '0 B';
  return (
    <span className="nowrap">
      {isNearLimit(held) ? (
        <StatusBadge tone="bad">{formatRetained(held)}</StatusBadge>
      ) : (
        formatRetained(held)
      )}
    </span>
  );
}

function ShardCounts({ node, shards }: { node: number | undefined; shards: readonly ShardRow[] }) {
  if (shards.length === 0) return 'unknown';
  const stored = shards.filter(({ replicas }) => replicas.some((replica) => replica.node === node));
  return (
    <span className="nowrap">
      {formatCount(stored.length)}
      <br />
      <span className="muted">
        leads {formatCount(stored.filter(({ leader }) => leader === node).length)}
      </span>
    </span>
  );
}

/** Returns the operations that apply to a node, with their button labels. */
function nodeActions({ node }: WorldNode, rows: readonly WorldNode[]): [Action, string][] {
  if (node === undefined) return [];
  const state = nodeState(node);
  // A node that never joined has no replicas to drain.
  if (state === 'not joined') return [['remove', 'Remove']];
  const actions: [Action, string][] = [];
  const others = activeNodes(rows.flatMap((row) => row.node ?? [])).filter(({ id }) => id !== node.id);
  if (node.draining === true) actions.push(['undo', 'Undrain'], ['remove', 'Remove']);
  else if (others.length > 0) actions.push(['drain', 'Drain']);
  if (state === 'dead') actions.push(['replace', 'Replace']);
  return actions;
}
