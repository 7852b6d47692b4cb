// Derives display names for nodes as the CLI does: from the host name, or else from the region and a number.
// In a `meridian dev` cluster, the names match the table that it prints.

import type { Node } from '../gen/meridian/v1/cluster_pb';
import { parseSettings } from '../node/settings';

type NodeIdentity = Pick<Node, 'id' | 'region' | 'endpoint'>;

/** Returns a node's name, such as `us-1`, or `node 3` if it has none. */
export type NodeNames = (node: number) => string;

export const numberedName: NodeNames = (node) => `node ${node}`;

/** `founders` are the nodes that `meridian dev` created, in its order. */
export function nodeNames(
  nodes: readonly NodeIdentity[],
  founders: readonly Pick<NodeIdentity, 'id' | 'region'>[],
): NodeNames {
  const hosts = new Map(nodes.map((node) => [node.id, machineOf(node.endpoint)]));
  const names = new Map<number, string>();
  const isFree = (name: string) => ![...names.values()].includes(name);
  for (const node of nodes) {
    const name = shortestUniqueName(hosts.get(node.id), [...hosts.values()]);
    if (name !== undefined) names.set(node.id, name);
  }
  for (const { id, region, endpoint } of nodes) {
    const place =
      founders.filter((entry) => entry.region === region).findIndex((entry) => entry.id === id) + 1;
    const number = isLocal(endpoint) ? place : id;
    if (!names.has(id) && number > 0 && isFree(`${region}-${number}`)) names.set(id, `${region}-${number}`);
  }
  return (node) => names.get(node) ?? numberedName(node);
}

/** Replaces each `node 3` in a server message with the node's name. */
export function withNodeNames(message: string, nameOf: NodeNames): string {
  return message.replace(/\bnode (\d+)\b/g, (_, id: string) => nameOf(Number(id)));
}

/** Capitalises `node 3` for the start of a sentence. Real names are unchanged. */
export function atSentenceStart(name: string): string {
  return name.startsWith('node ') ? `N${name.slice(1)}` : name;
}

/** `us-1`, `us-1 and us-2`, `us-1, us-2 and us-3`. */
export function formatList(names: readonly string[]): string {
  return names.length < 2 ? names.join('') : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`;
}

export function isLocal(endpoint: string): boolean {
  const host = hostOf(endpoint);
  return host === 'localhost' || host === '[::1]' || host.startsWith('127.');
}

/** Returns the founders listed in a `node.toml`. */
export function foundersOf(toml: string): Pick<NodeIdentity, 'id' | 'region'>[] {
  const rows = parseSettings(toml).filter(({ section }) => section.startsWith('cluster.nodes['));
  const of = (name: string) => rows.filter((row) => row.name === name).map(({ value }) => value);
  const regions = of('region');
  return of('id').map((id, index) => ({
    id: Number(id),
    region: (regions[index] ?? '').replaceAll('"', ''),
  }));
}

function hostOf(endpoint: string): string {
  return URL.canParse(endpoint) ? new URL(endpoint).hostname : '';
}

/** Returns the endpoint's host name, or `undefined` for an IP address or localhost. */
function machineOf(endpoint: string): string | undefined {
  const host = hostOf(endpoint);
  return host === '' || host === 'localhost' || host.startsWith('[') || /^[\d.]+$/.test(host)
    ? undefined
    : host;
}

/**
 * Returns the first label of the host name if it is unique, or else the full name. Numeric names would look
 * like node IDs and are rejected.
 */
function shortestUniqueName(
  host: string | undefined,
  all: readonly (string | undefined)[],
): string | undefined {
  if (host === undefined) return undefined;
  const label = (name: string) => name.split('.')[0] ?? name;
  const name = [label, (whole: string) => whole].find(
    (of) => all.filter((other) => other !== undefined && of(other) === of(host)).length === 1,
  )?.(host);
  return name === undefined || /^\d+$/.test(name) ? undefined : name;
}
