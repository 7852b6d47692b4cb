import { getRouteApi, Link } from '@tanstack/react-router';
import { useMemo } from 'react';
import { useRpcQuery } from '../api/calls';
import { atSentenceStart } from '../cluster/node-names';
import { NODE_TONES, nodeState } from '../cluster/node-state';
import { useNodeNames } from '../cluster/use-node-names';
import { ClusterService, type GetNodeResponse } from '../gen/meridian/v1/cluster_pb';
import { formatBytes, formatDuration, formatPercent } from '../text/format';
import { CopyButton } from '../ui/copy-button';
import { type Column, DataTable } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { EmptyState, Page, Panel } from '../ui/page';
import { SearchField } from '../ui/search-field';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { StatusBadge } from '../ui/status-badge';
import { Time } from '../ui/time';
import { matchesSearch } from './matching';
import { type Metric, parseMetrics } from './metrics';
import { parseSettings, type Setting } from './settings';

const route = getRouteApi('/node');

/** Shows a node's version, disk, effective configuration and metrics. */
export function NodePage() {
  const { id, show, q } = route.useSearch();
  const navigate = route.useNavigate();
  const node = useRpcQuery(ClusterService.method.getNode, {}, { node: id, refetchIntervalMs: 5000 });
  const { data } = node;
  const nameOf = useNodeNames();
  const title = id === undefined ? 'This node' : atSentenceStart(nameOf(id));
  const state = data?.node && nodeState(data.node);
  return (
    <Page title={title} headerExtra={state && <StatusBadge tone={NODE_TONES[state]}>{state}</StatusBadge>}>
      <StaleDataNotice query={node} />
      {data === undefined ? (
        node.isLoading && <p role="status">Loading…</p>
      ) : (
        <>
          <NodeFacts response={data} />
          <Panel
            title="Settings and metrics"
            headerExtra={
              <SearchField
                label={show === 'metrics' ? 'Search metrics' : 'Search settings'}
                value={q ?? ''}
                onChange={(text) =>
                  void navigate({
                    search: (before) => ({ ...before, q: text === '' ? undefined : text }),
                    replace: true,
                  })
                }
              />
            }
          >
            <nav className="tabs" aria-label="Settings or metrics">
              <Link to="/node" search={{ id, q }} activeOptions={{ exact: true, includeSearch: true }}>
                Configuration
              </Link>
              <Link
                to="/node"
                search={{ id, q, show: 'metrics' }}
                activeOptions={{ exact: true, includeSearch: true }}
              >
                Metrics
              </Link>
            </nav>
            {show === 'metrics' ? (
              <Metrics text={data.metrics} search={q} />
            ) : (
              <Settings toml={data.configuration} search={q} />
            )}
          </Panel>
        </>
      )}
    </Page>
  );
}

function NodeFacts({ response: { node, usage } }: { response: GetNodeResponse }) {
  const nameOf = useNodeNames();
  return (
    <Panel title="Status">
      <DescriptionList
        rows={[
          ['Name', node && nameOf(node.id)],
          ['Node ID', node?.id],
          [
            'Region',
            node && (
              <Link to="/regions/$region" params={{ region: node.region }}>
                {node.region}
              </Link>
            ),
          ],
          ['Zone', node?.zone],
          ['Version', usage?.version],
          ['Started', usage && <Time at={usage.startedAtMs} showUtc />],
          [
            'Disk',
            usage &&
              `${formatPercent(1 - Number(usage.diskFreeBytes) / Number(usage.diskBytes || 1n))} of ${formatBytes(usage.diskBytes)} used`,
          ],
          [
            'Disk forecast',
            usage &&
              (usage.fullInMs === undefined
                ? 'usage is not growing'
                : `full in ${formatDuration(usage.fullInMs)} at the current rate`),
          ],
          ['Stored data (events and index)', usage && formatBytes(usage.storedBytes)],
          ['Client address', node && <code>{node.endpoint}</code>],
          ['Disk UUID', node && <code>{node.diskUuid}</code>],
        ]}
      />
    </Panel>
  );
}

const SETTINGS: Column<Setting>[] = [
  {
    id: 'name',
    header: 'Setting',
    cell: ({ section, name }) => <code>{section === '' ? name : `${section}.${name}`}</code>,
  },
  { id: 'value', header: 'Value', cell: ({ value }) => <code className="name">{value}</code> },
];

function Settings({ toml, search }: { toml: string; search: string | undefined }) {
  const all = useMemo(() => parseSettings(toml), [toml]);
  const rows = useMemo(
    () => all.filter((row) => matchesSearch(search, [`${row.section}.${row.name}`, row.value])),
    [all, search],
  );
  return (
    <>
      <div className="row">
        <p className="muted">
          The effective configuration, including defaults. Secrets are omitted. Client limits are in the{' '}
          <code>limits</code> section.
        </p>
        <CopyButton text={toml} label="Copy as node.toml" />
      </div>
      {rows.length === 0 ? (
        <EmptyState>No settings match your search.</EmptyState>
      ) : (
        <DataTable label="Settings" columns={SETTINGS} rows={rows} rowKey={({ line }) => String(line)} />
      )}
    </>
  );
}

const METRICS: Column<Metric>[] = [
  { id: 'name', header: 'Metric', width: '45%', cell: ({ name, help }) => <code title={help}>{name}</code> },
  { id: 'labels', header: 'Labels', cell: ({ labels }) => <code title={labels}>{labels}</code> },
  { id: 'value', header: 'Value', numeric: true, width: '9rem', cell: ({ value }) => value },
];

function Metrics({ text, search }: { text: string; search: string | undefined }) {
  const all = useMemo(() => parseMetrics(text), [text]);
  const rows = useMemo(
    () => all.filter((row) => matchesSearch(search, [row.name, row.labels, row.help])),
    [all, search],
  );
  return rows.length === 0 ? (
    <EmptyState>No metric name, label or description matches your search.</EmptyState>
  ) : (
    <DataTable
      label="Metrics"
      columns={METRICS}
      rows={rows}
      rowKey={({ name, labels }) => `${name}{${labels}}`}
      // Always virtualise the table: a node with many streams has thousands of metrics.
      total={rows.length}
    />
  );
}
