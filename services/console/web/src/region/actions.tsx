// The dialogs of the region page. Each previews its effect from the region's current state.

import { useState } from 'react';
import { pickRegionNode } from '../cluster/node-state';
import { ClusterService, type WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { wholeNumberError } from '../text/format';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import { Dialog } from '../ui/dialog';
import { TextField } from '../ui/text-field';
import { FailbackDialog } from './failback-dialog';
import { FailoverDialog } from './failover-dialog';
import { forecastDrain, forecastMove, forecastUndrain, type MoveNodes, moveNodes, targets } from './forecast';
import { ForecastText } from './forecast-text';
import type { Action } from './region-search';
import { RemoveRegionDialog } from './remove-region-dialog';
import { ReplaceDialog } from './replace-dialog';
import { RestoreDialog } from './restore-dialog';
import type { RegionState } from './use-region';

export interface ActionProps {
  region: WorldRegion;
  state: RegionState;
  onClose: () => void;
}

interface RegionActionDialogProps extends ActionProps {
  action: Action;
  node: number | undefined;
  shard: string | undefined;
}

/** Renders the dialog that the URL selects. */
export function RegionActionDialog({ action, node, shard, ...props }: RegionActionDialogProps) {
  // Evaluated once: a node removed by this dialog disappears before the response arrives.
  const [nodeExists] = useState(() => props.state.nodes.some(({ id }) => id === node));
  if (action === 'restore') return <RestoreDialog {...props} />;
  if (action === 'failover') return <FailoverDialog {...props} />;
  if (action === 'failback') return <FailbackDialog {...props} />;
  if (action === 'remove-region') return <RemoveRegionDialog {...props} />;
  if (action === 'replicas') return <ReplicasDialog {...props} />;
  if (action === 'pause' || action === 'resume' || action === 'unpin')
    return <BalanceDialog {...props} change={action} />;
  if (action === 'move') return <MoveDialog {...props} name={shard} />;
  if (node === undefined || !nodeExists) {
    return (
      <Dialog title="Node not found" onClose={props.onClose}>
        <p>This node is no longer in region {props.region.name}.</p>
      </Dialog>
    );
  }
  if (action === 'replace') return <ReplaceDialog {...props} node={node} />;
  return action === 'remove' ? (
    <RemoveDialog {...props} node={node} />
  ) : (
    <DrainDialog {...props} node={node} undo={action === 'undo'} />
  );
}

function DrainDialog({ region, state, node, undo, onClose }: ActionProps & { node: number; undo: boolean }) {
  const name = state.nameOf(node);
  const forecast = undo ? forecastUndrain(node, state) : forecastDrain(node, state);
  return (
    <ActionDialog
      title={undo ? `Undrain ${name}` : `Drain ${name}`}
      verb={undo ? 'Undrain' : 'Drain'}
      command={['node', 'drain', String(node), ...(undo ? ['--undo'] : [])]}
      method={ClusterService.method.drainNode}
      callOptions={{
        node: pickRegionNode(state.nodes, region.name, node),
      }}
      request={{ node, undo }}
      onClose={onClose}
    >
      <ForecastText forecast={forecast} state={state} />
    </ActionDialog>
  );
}

function RemoveDialog({ region, state, node, onClose }: ActionProps & { node: number }) {
  const name = state.nameOf(node);
  return (
    <ActionDialog
      title={`Remove ${name}`}
      verb="Remove permanently"
      command={['node', 'remove', String(node)]}
      confirm={name}
      method={ClusterService.method.removeNode}
      callOptions={{
        node: pickRegionNode(state.nodes, region.name, node),
      }}
      request={{ node }}
      onClose={onClose}
    >
      <p>If the node is running, it is notified and exits. Delete its data directory afterwards.</p>
    </ActionDialog>
  );
}

function MoveDialog({ region, state, name, onClose }: ActionProps & { name: string | undefined }) {
  const shard = state.shards.find((row) => row.name === name);
  const members = shard?.replicas.filter(({ isLearner }) => !isLearner) ?? [];
  const free = shard === undefined ? [] : targets(shard, state.nodes);
  const [selected, setSelected] = useState<MoveNodes>({});
  const { from, to }: MoveNodes = shard === undefined ? {} : moveNodes(shard, state.nodes, selected);
  if (shard === undefined) {
    return (
      <Dialog title="Move replica" onClose={onClose}>
        <p role="status">
          {state.answers.isLoading ? 'Loading…' : `Region ${region.name} has no shard ${name ?? ''}.`}
        </p>
      </Dialog>
    );
  }
  const isChosen = from !== undefined && to !== undefined;
  return (
    <ActionDialog
      title={`Move a replica of ${shard.name}`}
      verb="Move"
      command={
        isChosen
          ? ['shard', 'move', '--shard', shard.name, '--from', String(from), '--to', String(to)]
          : undefined
      }
      method={ClusterService.method.moveShard}
      callOptions={{ node: pickRegionNode(state.nodes, region.name, from) }}
      request={isChosen ? { origin: shard.origin, number: shard.number, from, to } : undefined}
      onClose={onClose}
    >
      {isChosen ? (
        <>
          <div className="row">
            <ChoiceField
              label="From"
              value={from}
              choices={members.map(({ node, role }) => [
                node,
                `${state.nameOf(node)}${role === 'leader' ? ' (leader)' : ''}`,
              ])}
              onChange={(to) => setSelected({ ...selected, from: to })}
            />
            <ChoiceField
              label="To"
              value={to}
              choices={free.map(({ id, zone }) => [id, `${state.nameOf(id)}${zone && ` (zone ${zone})`}`])}
              onChange={(node) => setSelected({ ...selected, to: node })}
            />
          </div>
          <ForecastText forecast={forecastMove(shard, from, to, state.nameOf)} state={state} />
        </>
      ) : (
        <p>Every active node in the region already has a replica of this shard. Add a node first.</p>
      )}
    </ActionDialog>
  );
}

function ReplicasDialog({ region, state, onClose }: ActionProps) {
  const [inputText, setInputText] = useState<string>();
  const text = inputText ?? String(state.replication);
  const replicas = Number(text);
  const isNumber = wholeNumberError(text) === undefined;
  return (
    <ActionDialog
      title={`Replication factor for ${region.name}`}
      verb="Save"
      command={
        isNumber ? ['region', 'set-replication', String(replicas), '--region', region.name] : undefined
      }
      isReady={isNumber && replicas !== state.replication}
      method={ClusterService.method.setReplication}
      callOptions={{
        node: pickRegionNode(state.nodes, region.name),
      }}
      request={{ replicas }}
      onClose={onClose}
    >
      <TextField
        label="Replicas per shard"
        hint="Also applies to mirrored shards. 3 replicas tolerate the loss of one node; 5 tolerate the loss of two."
        error={wholeNumberError(text)}
        inputMode="numeric"
        value={text}
        onChange={setInputText}
      />
    </ActionDialog>
  );
}

const BALANCE_CHANGES = {
  pause: { verb: 'Pause', object: 'balancing', effect: 'Repairs, drains and manual moves continue.' },
  resume: {
    verb: 'Resume',
    object: 'balancing',
    effect: 'Each move of a leader pauses its publishers briefly.',
  },
  unpin: { verb: 'Unpin', object: 'all shards', effect: 'Balancing may then undo your manual moves.' },
};

function BalanceDialog({
  region,
  state,
  change,
  onClose,
}: ActionProps & { change: keyof typeof BALANCE_CHANGES }) {
  const { verb, object, effect } = BALANCE_CHANGES[change];
  return (
    <ActionDialog
      title={`${verb} ${object} in ${region.name}`}
      verb={verb}
      command={['balance', change, '--region', region.name]}
      method={ClusterService.method.updateBalance}
      callOptions={{ node: pickRegionNode(state.nodes, region.name) }}
      request={{ [change]: true }}
      onClose={onClose}
    >
      <p>{effect}</p>
    </ActionDialog>
  );
}
