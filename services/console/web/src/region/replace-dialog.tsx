import { useState } from 'react';
import { useRpcMutation } from '../api/calls';
import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import { FormDialog } from '../ui/form-dialog';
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
const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;

type Name = (typeof FIELDS)[number][0];
type Values = Record<Name, string>;

/**
 * Validates a field. A node admitted with the wrong disk UUID can never join, and its ID cannot be reused.
 */
function fieldError(name: Name, value: string, cluster: string | undefined): string | undefined {
  if (value === '') return undefined;
  if (name === 'node') return /^[1-9]\d*$/.test(value) ? undefined : 'Enter a whole number, 1 or greater.';
  if (name !== 'disk')
    return /^https?:\/\/[^/]+:\d+$/.test(value)
      ? undefined
      : 'Expected http://HOST:PORT or https://HOST:PORT.';
  if (!UUID.test(value)) return 'Invalid UUID.';
  return value.toLowerCase() === cluster
    ? 'This is the cluster UUID. Enter the disk UUID, which is printed after it.'
    : undefined;
}

/** Adds a new node to replace one whose disk is lost. */
export function ReplaceDialog({ region, state, node, onClose }: ActionProps & { node: number }) {
  const add = useRpcMutation(ClusterService.method.addNode);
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
    <FormDialog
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
      isReady={isReady && forecast.rejection === undefined}
      mutation={add}
      onSubmit={() => {
        const { disk: diskUuid, peer, client } = fieldValues;
        add.run(
          {
            node: Number(fieldValues.node),
            region: region.name,
            diskUuid,
            peer,
            client,
            replaces: node,
            timeoutMs: 25_000n,
          },
          onClose,
        );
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
    </FormDialog>
  );
}
