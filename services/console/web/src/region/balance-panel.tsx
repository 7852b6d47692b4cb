// The state of a region's automatic balancing, and the load of its nodes.

import { useMemo } from 'react';
import { useRpcQuery } from '../api/calls';
import { formatList, type NodeNames } from '../cluster/node-names';
import { pickRegionNode } from '../cluster/node-state';
import {
  ClusterService,
  type GetBalanceResponse,
  GetBalanceResponse_State,
  type NodeLoad,
} from '../gen/meridian/v1/cluster_pb';
import { formatByteRate, formatBytes, formatCount } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { EmptyState, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { StatusBadge } from '../ui/status-badge';
import { describeBalance, describeMove } from './balance';
import type { Action } from './region-search';
import { POLL_INTERVAL_MS, type RegionState } from './use-region';

interface BalancePanelProps {
  region: string;
  state: RegionState;
  /** `undefined` if the caller cannot control balancing. */
  onAction: ((action: Action) => void) | undefined;
}

export function BalancePanel({ region, state: { nodes, nameOf }, onAction }: BalancePanelProps) {
  const query = useRpcQuery(
    ClusterService.method.getBalance,
    {},
    { node: pickRegionNode(nodes, region), refetchIntervalMs: POLL_INTERVAL_MS, enabled: nodes.length > 0 },
  );
  const balance = query.data;
  const button = (action: Action, text: string) =>
    onAction && (
      <button type="button" className="small" onClick={() => onAction(action)}>
        {text}
      </button>
    );
  return (
    <Panel
      title="Balancing"
      headerExtra={
        balance && (
          <span className="row">
            {balance.pinnedShards.length > 0 && button('unpin', 'Unpin shards…')}
            {balance.state === GetBalanceResponse_State.PAUSED
              ? button('resume', 'Resume balancing…')
              : button('pause', 'Pause balancing…')}
          </span>
        )
      }
    >
      {query.apiError?.reason === 'UNIMPLEMENTED' ? (
        <EmptyState>Automatic balancing requires release 0.4.0. Upgrade the region's nodes.</EmptyState>
      ) : (
        <StaleDataNotice query={query} />
      )}
      {query.isLoading && <EmptyState>Loading…</EmptyState>}
      {balance && <BalanceDetails balance={balance} nameOf={nameOf} />}
    </Panel>
  );
}

function BalanceDetails({ balance, nameOf }: { balance: GetBalanceResponse; nameOf: NodeNames }) {
  const { tone, text } = describeBalance(balance, nameOf);
  const columns = useMemo<Column<NodeLoad>[]>(
    () => [
      { id: 'node', header: 'Node', cell: (row) => nameOf(row.node) },
      { id: 'load', header: 'Load (% of mean)', numeric: true, cell: (row) => formatCount(row.loadPercent) },
      { id: 'leaders', header: 'Leaders', numeric: true, cell: (row) => formatCount(row.leaders) },
      { id: 'replicas', header: 'Replicas', numeric: true, cell: (row) => formatCount(row.replicas) },
      {
        id: 'writes',
        header: 'Write rate',
        numeric: true,
        cell: (row) => formatByteRate(Number(row.writeBytesPerSecond)),
      },
      { id: 'logs', header: 'Log size', numeric: true, cell: (row) => formatBytes(row.usedBytes) },
    ],
    [nameOf],
  );
  return (
    <>
      <p>
        <StatusBadge tone={tone}>{text}</StatusBadge>
      </p>
      {balance.nodes.length > 0 && (
        <DataTable label="Load" columns={columns} rows={balance.nodes} rowKey={({ node }) => String(node)} />
      )}
      {balance.moves.map((move) => (
        <p key={`${move.shard} ${move.leadership}`}>{describeMove(move, nameOf)}</p>
      ))}
      {balance.pinnedShards.length > 0 && (
        <p className="muted">Pinned by a manual move: {formatList(balance.pinnedShards)}.</p>
      )}
    </>
  );
}
