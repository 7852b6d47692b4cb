// Keeps a node in the client's zone for its subscriptions. The node is always dialled at its advertised address, because
// a configured endpoint may be a load balancer. It is not in the node list, so it affects no other call.

import { now, sleep } from '../time.js';
import type { Cluster, Node } from './cluster.js';

/** Time until the next lookup, after a lookup has found nothing or the node has failed. */
const LOOKUP_INTERVAL_MS = 10_000;
/** How long subscriptions wait for the first lookup before they start on another node. */
const FIRST_LOOKUP_WAIT_MS = 1000;

export class ZoneLocator {
  #node: Node | undefined;
  #nextLookupAt = -Infinity;
  #firstLookup: Promise<void> | undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly zone: string,
  ) {}

  /** Returns the node if one is known. Otherwise starts a lookup in the background, if one is due. */
  node(): Node | undefined {
    if (this.#node || now() < this.#nextLookupAt) return this.#node;
    const lookup = this.#lookUp(!this.#firstLookup);
    this.#firstLookup ??= Promise.race([lookup, sleep(FIRST_LOOKUP_WAIT_MS)]);
    return undefined;
  }

  async waitForFirstLookup(): Promise<void> {
    if (!this.node()) await this.#firstLookup;
  }

  recordFailure(node: Node): void {
    if (node === this.#node) [this.#node, this.#nextLookupAt] = [undefined, now() + LOOKUP_INTERVAL_MS];
  }

  async #lookUp(isFirst: boolean): Promise<void> {
    this.#nextLookupAt = Infinity;
    this.#node = await this.#findNode().catch(() => undefined);
    this.#nextLookupAt = now() + LOOKUP_INTERVAL_MS;
    if (this.#node || !isFirst || this.cluster.isClosed) return;
    this.cluster.logger.warn(`no node in zone ${this.zone} is reachable; reading from any zone until one is`);
  }

  async #findNode(): Promise<Node | undefined> {
    const { cluster, zone } = this;
    const { nodes, region, clusterUuid } = await cluster.retry((node) => cluster.topology(node));
    const rows = nodes.filter(
      (row) => row.region === region && row.zone === zone && row.live !== false && !row.draining,
    );
    // Spread the zone's clients over its nodes.
    rows.push(...rows.splice(0, Math.floor(Math.random() * rows.length)));
    for (const row of rows) {
      const node = await cluster.probe(cluster.pick(), row, clusterUuid).catch(() => undefined);
      if (node) return node;
    }
    return undefined;
  }
}
