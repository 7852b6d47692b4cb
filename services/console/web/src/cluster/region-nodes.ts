// Lists the nodes to query in each region.

import type { GetTopologyResponse } from '../gen/meridian/v1/cluster_pb';

/** The nodes of one region, those most likely to respond first. */
export interface RegionNodes {
  region: string;
  nodes: readonly number[];
}

/** Groups joined nodes by region, live nodes first. */
export function regionNodes({
  regions,
  nodes,
}: Pick<GetTopologyResponse, 'regions' | 'nodes'>): RegionNodes[] {
  return regions.map(({ name }) => {
    const own = nodes.filter((node) => node.region === name && node.joined !== false);
    const sorted = own.sort((a, b) => Number(b.live !== false) - Number(a.live !== false));
    return { region: name, nodes: sorted.map(({ id }) => id) };
  });
}
