import { Link } from '@tanstack/react-router';
import { useMemo } from 'react';
import { formatDiskFull, isFullSoon, usedFraction } from '../cluster/disk';
import { type NodeNames, numberedName } from '../cluster/node-names';
import { NODE_TONES, nodeState } from '../cluster/node-state';
import { formatRetained, isNearLimit, type RetainedData, retainedFraction } from '../cluster/retained-data';
import type { NodeUsage, WorldNode } from '../gen/meridian/v1/cluster_pb';
import { formatBytes, formatPercent } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { StatusBadge } from '../ui/status-badge';
import { Time } from '../ui/time';
import type { Action } from './region-search';

interface NodesTableProps {
  rows: readonly WorldNode[];
  /** The data that each node retains for lagging regions. */
  held: ReadonlyMap<number, RetainedData>;
  nameOf: NodeNames;
  /** The clock of the node that reported the disk usage. */
  nowMs: number;
  canOperate: boolean;
  onAction: (action: Action, node: number) => void;
}

export function NodesTable({ rows, held, nameOf, nowMs, canOperate, onAction }: NodesTableProps) {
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
      tableColumns.splice(3, 0, {
        id: 'held',
        header: 'Retained for lagging regions',
        cell: ({ node }) => <RetainedBytes held={held.get(node?.id ?? 0)} />,
      });
    }
    if (canOperate) {
      tableColumns.push({
        id: 'actions',
        header: 'Actions',
        cell: (row) => <Actions row={row} nameOf={nameOf} onAction={onAction} />,
      });
    }
    return tableColumns;
  }, [nameOf, nowMs, held, isRetaining, canOperate, onAction]);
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

function Actions({
  row: { node },
  nameOf,
  onAction,
}: Pick<NodesTableProps, 'nameOf' | 'onAction'> & { row: WorldNode }) {
  if (node === undefined) return null;
  const state = nodeState(node);
  const button = (action: Action, text: string) => (
    <button
      type="button"
      className="small"
      aria-label={`${text} ${nameOf(node.id)}`}
      onClick={() => onAction(action, node.id)}
    >
      {text}
    </button>
  );
  // A node that never joined has no replicas to drain.
  if (state === 'not joined') return button('remove', 'Remove');
  return (
    <span className="row">
      {node.draining === true ? button('undo', 'Undrain') : button('drain', 'Drain')}
      {node.draining === true && button('remove', 'Remove')}
      {state === 'dead' && button('replace', 'Replace')}
    </span>
  );
}
