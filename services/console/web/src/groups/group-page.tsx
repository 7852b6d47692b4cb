// The page of one consumer group or work queue, in any region.

import { getRouteApi, Link } from '@tanstack/react-router';
import { SearchX } from 'lucide-react';
import type { ReactNode } from 'react';
import { useHasPermission } from '../api/permissions';
import { type Group, GroupScope } from '../gen/meridian/v1/groups_pb';
import { GroupHealth } from '../gen/meridian/v1/stats_pb';
import type { StreamRef } from '../streams/events/subscription';
import { escapeInvisible } from '../streams/events/text';
import { GroupFilterDialog } from '../streams/filters/filter-dialogs';
import { DeleteGroupDialog, ResetGroupDialog } from '../streams/groups/group-dialogs';
import { kindOf } from '../streams/groups/groups';
import { QueueSettingsDialog, RedriveDialog } from '../streams/groups/queue-dialogs';
import { QueueEventLookup } from '../streams/groups/queue-event-lookup';
import { deadLetterStreamName } from '../streams/groups/queues';
import { useTenantArgs } from '../streams/tenants';
import { CommandLine } from '../ui/command-line';
import { Icon } from '../ui/icon';
import { EmptyState, Page } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { DeadLettersPanel } from './dead-letters-panel';
import { FilterPanel, MembersPanel, PartitionsPanel, QueueSettingsPanel } from './group-panels';
import { GroupSummary } from './group-summary';
import { stallAdvice, stallReason } from './health';
import { HealthBadge } from './health-badge';
import { LagPanel } from './lag-panel';
import { ScheduledPanel } from './scheduled-panel';
import type { GroupSearch } from './search';
import { useGroup } from './use-group';

const route = getRouteApi('/groups/$tenant/$stream/$group');

export function GroupPage() {
  const { tenant, stream, group: name } = route.useParams();
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const change = (to: GroupSearch, replace = false) =>
    void navigate({ search: (before) => ({ ...before, ...to }), replace, resetScroll: false });
  const source = { tenant, stream };
  const tenantArgs = useTenantArgs(tenant);
  const { stats, group, query, node, isRemote, isMissing, region } = useGroup(source, name, search.region);
  // The node applies a change to its own region's group of this name.
  const canChange = useHasPermission('consume', `${tenant}/${stream}@${name}`) && !isRemote;
  const figures = group ?? stats;
  const counts = figures?.queueCounts;
  const isGlobal = figures?.scope === GroupScope.GLOBAL;
  const isUnreported = stats?.health === GroupHealth.UNSPECIFIED;
  const advice = stats && stallAdvice(stats);
  const button = (action: GroupSearch['do'], text: string, className?: string) => (
    <button type="button" className={className} onClick={() => change({ do: action })}>
      {text}
    </button>
  );

  return (
    <Page
      title={escapeInvisible(name)}
      description={
        figures && (
          <>
            {counts === undefined ? 'Consumer group' : 'Work queue'} on{' '}
            <Link to="/streams/$tenant/$stream/groups" params={source}>
              {stream}
            </Link>{' '}
            · {isGlobal ? `Global, active in ${region}` : `Region ${region}`}
          </>
        )
      }
      headerExtra={
        <>
          {stats && <HealthBadge health={stats.health} reason={stallReason(stats)} />}
          {group && isRemote && (
            <p className="muted to-end">To make changes, open the console of a node in {region}.</p>
          )}
          {group && canChange && (
            <span className="row">
              {group.queue && button('redrive', 'Retry dead letters…')}
              {group.queue && button('settings', 'Settings…')}
              {button('filter', 'Filter…')}
              {button('reset', 'Reset…')}
              {button('delete', `Delete ${kindOf(group)}…`, 'destructive')}
            </span>
          )}
        </>
      }
    >
      {figures === undefined && isMissing ? (
        <EmptyState
          icon={SearchX}
          title="Group not found"
          action={
            <Link to="/groups" search={{ tenant, q: name }}>
              Search all regions
            </Link>
          }
        >
          Stream {stream} has no group or queue of this name in region {region}.
        </EmptyState>
      ) : (
        !isUnreported && <StaleDataNotice query={query} />
      )}
      {figures === undefined && !isMissing && query.isLoading && <p role="status">Loading…</p>}
      {advice && <Notice>{advice}</Notice>}
      {isUnreported && (
        <Notice>
          <strong>Region {region} did not report this group's state.</strong> The figures may be out of date
          {group === undefined && !query.isLoading && ', and members and partitions are unavailable'}.{' '}
          <Link to="/regions/$region" params={{ region: stats.region }}>
            Check region {region}
          </Link>
        </Notice>
      )}
      {figures && region !== undefined && (
        <>
          <GroupSummary figures={figures} />
          {group?.filter && <FilterPanel filter={group.filter} />}
          {counts && (
            <DeadLettersPanel
              key={`${stream}/${name}/${region}`}
              queue={{ ...source, name, region: isGlobal ? undefined : region }}
              deadLetterStream={group?.queue?.deadLetters ?? deadLetterStreamName(stream, name)}
              counts={counts}
              canRetry={canChange}
              selected={search.letter}
              onClose={() => change({ letter: undefined })}
            />
          )}
          {counts && counts.scheduled > 0n && group && !isRemote && (
            <ScheduledPanel source={source} queue={name} total={counts.scheduled} />
          )}
          <LagPanel source={source} group={name} region={region} />
        </>
      )}
      {group && <MembersPanel group={group} />}
      {group && !group.queue && <PartitionsPanel source={source} group={group} node={node} />}
      {group?.queue && <QueueSettingsPanel settings={group.queue} createdMs={group.createdMs} />}
      {group?.queue && !isRemote && (
        <QueueEventLookup
          source={source}
          queue={name}
          requested={search.event}
          onQueryChange={(event) => change({ event }, true)}
        />
      )}
      {group && !isRemote && <CommandLine words={[kindOf(group), 'show', stream, name, ...tenantArgs]} />}
      {group && canChange && (
        <GroupDialog
          source={source}
          group={group}
          action={search.do}
          onDeleted={() =>
            void navigate({ to: '/streams/$tenant/$stream/groups', params: source, replace: true })
          }
          onClose={() => change({ do: undefined })}
        />
      )}
    </Page>
  );
}

function Notice({ children }: { children: ReactNode }) {
  return (
    <div className="notice" role="status">
      <Icon name="unknown" />
      <p>{children}</p>
    </div>
  );
}

interface GroupDialogProps {
  source: StreamRef;
  group: Group;
  action: GroupSearch['do'];
  onDeleted: () => void;
  onClose: () => void;
}

function GroupDialog({ action, group, onDeleted, ...props }: GroupDialogProps) {
  if (action === 'reset') return <ResetGroupDialog {...props} group={group} />;
  if (action === 'delete') return <DeleteGroupDialog {...props} group={group} onDeleted={onDeleted} />;
  if (action === 'filter') return <GroupFilterDialog {...props} group={group} />;
  if (group.queue === undefined) return null;
  if (action === 'settings')
    return <QueueSettingsDialog {...props} name={group.group} settings={group.queue} />;
  return action === 'redrive' && <RedriveDialog {...props} name={group.group} />;
}
