import { useNavigate } from '@tanstack/react-router';
import { useState } from 'react';
import { useRpcQuery } from '../api/calls';
import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import { type Stream, StreamService, type UnheardNode } from '../gen/meridian/v1/streams_pb';
import { formatBytes, pluralise } from '../text/format';
import { ActionDialog } from '../ui/action-dialog';
import { Dialog } from '../ui/dialog';
import { PROPAGATION_TIMEOUT_MS } from './create-dialog';
import { countBetween } from './offsets';
import { useTenantArgs } from './tenants';
import { UnconfirmedNodes } from './unconfirmed-nodes';

export function DeleteDialog({ stream: now, onClose }: { stream: Stream; onClose: () => void }) {
  // Pin the stream's ID, in case the name is reused before the user confirms.
  const [{ name, id }] = useState(now);
  const navigate = useNavigate();
  const { data } = useRpcQuery(ClusterService.method.listLanes, { stream: name });
  const [unheard, setUnheard] = useState<readonly UnheardNode[]>();
  const [tenant, stream] = [name?.tenant ?? '', name?.stream ?? ''];
  const tenantArgs = useTenantArgs(tenant);
  const leave = () => void navigate({ to: '/streams', search: { tenant } });
  if (unheard !== undefined) {
    return (
      <Dialog title={`Stream ${stream} deleted`} onClose={leave}>
        <UnconfirmedNodes
          nodes={unheard}
          consequence="A node can still accept events for the stream until it applies the deletion. Those events are retained and listed under Deleted streams."
        />
      </Dialog>
    );
  }
  if (now.id !== id) {
    return (
      <Dialog title={`Stream ${stream} was recreated`} onClose={onClose}>
        <p>
          The stream that you selected has already been deleted, and a new stream with the same name exists.
        </p>
      </Dialog>
    );
  }
  const sizes = data?.lanes.map(({ start, end, bytes }) => ({ events: countBetween(start, end), bytes }));
  const sum = (part: 'events' | 'bytes') => (sizes ?? []).reduce((all, size) => all + size[part], 0n);
  return (
    <ActionDialog
      title={`Delete ${stream}`}
      verb="Delete permanently"
      command={['stream', 'delete', stream, ...tenantArgs]}
      confirm={stream}
      method={StreamService.method.deleteStream}
      request={{ stream: name, streamId: id, timeoutMs: PROPAGATION_TIMEOUT_MS }}
      onSuccess={(response) => (response.unheard.length === 0 ? leave() : setUnheard(response.unheard))}
      onClose={onClose}
    >
      <p>
        The stream (ID {String(id)}) and all its events will be deleted in every region
        {sizes === undefined
          ? '.'
          : `: ${pluralise(sum('events'), 'event')}, ${formatBytes(sum('bytes'))} in this region alone.`}{' '}
        Its publishers and consumers will get errors.
      </p>
    </ActionDialog>
  );
}
