import { useState } from 'react';
import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import { wholeNumberError } from '../text/format';
import { ActionDialog } from '../ui/action-dialog';
import { TextField } from '../ui/text-field';
import type { ActionProps } from './actions';
import { forecastReplacement } from './forecast';
import { ForecastText } from './forecast-text';

const FIELDS = [
  ['node', 'New node ID', 'Must never have been used in this cluster.'],
  ['disk', 'Disk UUID', 'Copy it from the end of the output of “meridian format” (step 1).'],
  ['peer', 'Peer address', 'The address that other nodes connect to: http://HOST:PORT or https://HOST:PORT.'],
  ['client', 'Client address', 'The address that clients connect to: http://HOST:PORT or https://HOST:PORT.'],
] as const;

type Name = (typeof FIELDS)[number][0];
type Values = Record<Name, string>;

/**
 * Validates a field. A node admitted with the wrong disk UUID can never join, and its ID cannot be reused.
 */
function fieldError(name: Name, value: string, cluster: string | undefined): string | undefined {
  if (value === '') return undefined;
  if (name === 'node') return wholeNumberError(value);
  return name === 'disk' && value.toLowerCase() === cluster
    ? 'This is the cluster UUID. Enter the disk UUID, which is printed after it.'
    : undefined;
}

/** Adds a new node to replace one whose disk is lost. */
export function ReplaceDialog({ region, state, node, onClose }: ActionProps & { node: number }) {
  const highest = Math.max(0, ...(state.topology.data?.nodes.map(({ id }) => id) ?? []));
  const [values, setValues] = useState<Values>({ node: '', disk: '', peer: '', client: '' });
  const fieldValues = {
    ...values,
    node: values.node === '' && highest > 0 ? String(highest + 1) : values.node,
  };
  const cluster = state.topology.data?.clusterUuid;
  const isReady = FIELDS.every(
    ([name]) => fieldValues[name] !== '' && fieldError(name, fieldValues[name], cluster) === undefined,
  );
  const forecast = forecastReplacement(node, state);
  return (
    <ActionDialog
      title={`Replace ${state.nameOf(node)}`}
      verb="Replace permanently"
      command={
        isReady
          ? [
              'node',
              'add',
              fieldValues.node,
              '--region',
              region.name,
              '--disk',
              fieldValues.disk,
              '--peer',
              fieldValues.peer,
              '--client',
              fieldValues.client,
              '--replaces',
              String(node),
            ]
          : undefined
      }
      confirm={state.nameOf(node)}
      isReady={isReady}
      method={ClusterService.method.addNode}
      request={{
        node: Number(fieldValues.node),
        region: region.name,
        diskUuid: fieldValues.disk,
        peer: fieldValues.peer,
        client: fieldValues.client,
        replaces: node,
        timeoutMs: 25_000n,
      }}
      onClose={onClose}
    >
      <ForecastText forecast={forecast} state={state} />
      <ol>
        <li>
          On the new machine, create <code>node.toml</code> and run <code>meridian format</code>.
        </li>
        <li>Fill in and submit this form.</li>
        <li>
          Start the new node with <code>meridian serve --config node.toml</code>.
        </li>
      </ol>
      {FIELDS.map(([name, label, hint]) => (
        <TextField
          key={name}
          label={label}
          hint={hint}
          error={fieldError(name, fieldValues[name], cluster)}
          value={fieldValues[name]}
          onChange={(to) => setValues({ ...values, [name]: to.trim() })}
        />
      ))}
    </ActionDialog>
  );
}
