import { Link } from '@tanstack/react-router';
import { ArrowRightLeft, LifeBuoy, type LucideIcon, Pencil, Scissors, Send, Trash } from 'lucide-react';
import type { ReactNode } from 'react';
import { DeletionAuditLink } from '../access/audit-link';
import { type QueryResult, useRpcQuery } from '../api/calls';
import { useHasPermission } from '../api/permissions';
import { formatList } from '../cluster/node-names';
import { useTopology } from '../cluster/use-topology';
import { type GetStreamResponse, type Stream, StreamService } from '../gen/meridian/v1/streams_pb';
import { pluralise } from '../text/format';
import { Page } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { AutomaticFailoverDialog } from './automatic-failover-dialog';
import { ChangeDialog } from './change-dialog';
import { DeleteDialog } from './delete-dialog';
import { PublishDialog } from './events/publish-dialog';
import type { StreamRef } from './events/subscription';
import { KIND_NAMES, kindOf } from './home';
import { MoveHomeDialog } from './move-home-dialog';
import { activeRegions, isStoredIn } from './placement';
import type { StreamAction } from './search';
import { SYSTEM_TENANT } from './tenants';
import { TrimDialog } from './trim/trim-dialog';
import { IfUnwritable } from './unwritable';

const EXACT_MATCH = { exact: true, includeSearch: false };

interface StreamFrameProps {
  source: StreamRef;
  /** The open dialog. */
  action: StreamAction | undefined;
  onAction: (action: StreamAction | undefined) => void;
  /** Renders the page. It must not request events, lanes or groups unless `isStoredHere` is set. */
  children: (stream: Stream, isStoredHere: boolean) => ReactNode;
}

/** The heading, actions and tabs shared by the pages of a stream. */
export function StreamFrame({ source, action, onAction, children }: StreamFrameProps) {
  const { tenant, stream: name } = source;
  const query = useStream(source);
  const stream = query.data?.stream;
  const resource = `${tenant}/${name}`;
  const isUserTenant = tenant !== SYSTEM_TENANT;
  const region = useTopology().data?.region;
  const isStoredHere = isStoredIn(stream?.regions ?? [], region ?? '');
  const hasTenantHome = stream?.home?.failsOverWithTenant === true;
  const allowed: Record<StreamAction, boolean> = {
    publish: useHasPermission('publish', resource) && isUserTenant && isStoredHere,
    change: useHasPermission('manage-streams', resource) && isUserTenant,
    move: useHasPermission('manage-streams', resource) && stream?.home !== undefined && !hasTenantHome,
    failover:
      useHasPermission('manage-streams', resource) &&
      kindOf(stream?.settings?.home) === 'home' &&
      !hasTenantHome,
    trim: useHasPermission('manage-streams', resource) && isUserTenant && isStoredHere,
    delete: useHasPermission('manage-streams', resource) && isUserTenant,
  };
  const canConsume = useHasPermission('consume', resource);
  const params = { tenant, stream: name };
  const close = () => onAction(undefined);
  const button = (entry: StreamAction, Glyph: LucideIcon, text: string, className?: string) =>
    allowed[entry] && (
      <button type="button" className={className} onClick={() => onAction(entry)}>
        <Glyph className="icon" />
        {text}
      </button>
    );
  return (
    <Page
      title={name}
      description={
        stream?.settings &&
        [KIND_NAMES[kindOf(stream.settings.home)], pluralise(stream.settings.partitions, 'partition')].join(
          ' · ',
        )
      }
      headerExtra={
        stream !== undefined && (
          <span className="row">
            {button('publish', Send, 'Publish…', 'primary')}
            {button('change', Pencil, 'Edit…')}
            {button('move', ArrowRightLeft, 'Move home…')}
            {button('failover', LifeBuoy, 'Automatic failover…')}
            {allowed.delete && <span className="divider" />}
            {button('trim', Scissors, 'Trim…', 'destructive')}
            {button('delete', Trash, 'Delete…', 'destructive')}
          </span>
        )
      }
    >
      <nav className="tabs" aria-label="Stream pages">
        <Link to="/streams/$tenant/$stream" params={params} activeOptions={EXACT_MATCH}>
          Details
        </Link>
        {canConsume && (
          <Link to="/streams/$tenant/$stream/events" params={params} activeOptions={EXACT_MATCH}>
            Events
          </Link>
        )}
        <Link to="/streams/$tenant/$stream/schemas" params={params} activeOptions={EXACT_MATCH}>
          Schemas
        </Link>
        <Link to="/streams/$tenant/$stream/groups" params={params} activeOptions={EXACT_MATCH}>
          Groups
        </Link>
        <Link to="/streams/$tenant/$stream/proof" params={params} activeOptions={EXACT_MATCH}>
          Verification
        </Link>
      </nav>
      <StaleDataNotice query={query} />
      <IfUnwritable stream={stream}>
        {(home) => (
          <p className="notice" role="status">
            This stream cannot be written, because its home region is unavailable. Move the home, or{' '}
            <Link to="/regions/$region" params={{ region: home }}>
              fail over region {home}
            </Link>
            .
          </p>
        )}
      </IfUnwritable>
      {query.apiError?.reason === 'STREAM_NOT_FOUND' && <DeletionAuditLink resource={resource} />}
      {stream !== undefined && region !== undefined && !isStoredHere && (
        <p className="notice" role="status">
          This stream is stored only in {formatList(activeRegions(stream.regions))}, and this console runs in{' '}
          {region}. To publish, read or trim events, or to manage groups, open the console of a node there.
        </p>
      )}
      {stream !== undefined
        ? children(stream, isStoredHere)
        : query.isLoading && <p role="status">Loading…</p>}
      {stream !== undefined && action === 'publish' && allowed.publish && (
        <PublishDialog stream={stream} onClose={close} />
      )}
      {stream !== undefined && action === 'change' && allowed.change && (
        <ChangeDialog stream={stream} onClose={close} />
      )}
      {stream !== undefined && action === 'move' && allowed.move && (
        <MoveHomeDialog stream={stream} onClose={close} />
      )}
      {stream !== undefined && action === 'failover' && allowed.failover && (
        <AutomaticFailoverDialog stream={stream} onClose={close} />
      )}
      {stream !== undefined && action === 'trim' && allowed.trim && (
        <TrimDialog stream={stream} onClose={close} />
      )}
      {stream !== undefined && action === 'delete' && allowed.delete && (
        <DeleteDialog stream={stream} onClose={close} />
      )}
    </Page>
  );
}

function useStream({ tenant, stream }: StreamRef): QueryResult<GetStreamResponse> {
  return useRpcQuery(
    StreamService.method.getStream,
    { stream: { tenant, stream } },
    { refetchIntervalMs: 10_000 },
  );
}
