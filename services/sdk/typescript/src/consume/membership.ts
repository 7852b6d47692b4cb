// Sends a group member's heartbeats and commits, and keeps a member of a regional group in its region.

import { randomUUID } from 'node:crypto';
import { hostname } from 'node:os';
import { asMeridianError, hasReason, MeridianError } from '../errors.js';
import { partitionOf } from '../format/position.js';
import { GroupScope, GroupService } from '../gen/meridian/v1/groups_pb.js';
import type { RequestOf, ResponseOf } from '../net/call.js';
import { type Cluster, type Node, RegionPin, Retrier } from '../net/cluster.js';
import { now, onAbort, sleep } from '../time.js';
import { Assignment, type Held, holdsOf } from './assignment.js';
import { checkFilter } from './filter.js';

const { heartbeat, commit, listGroups } = GroupService.method;
export const MAX_POLL_WAIT_MS = 20_000;
/** A long poll that returns sooner than this did not wait on the node. */
export const MIN_POLL_TIME_MS = 100;
const MIN_JOIN_TIMEOUT_MS = 5000;

type Identity = Pick<RequestOf<typeof heartbeat>, 'stream' | 'instance' | 'start' | 'scope' | 'filter'> & {
  group: string;
};

export class Membership {
  readonly assignment: Assignment;
  /** The error that ended the membership. */
  failure: MeridianError | undefined;
  readonly #pin: RegionPin;
  readonly #request: Identity & { member: string; host: string; sessionTimeoutMs: bigint; appliesFilter: true };
  /** Cancels the long poll when the assignment changes. */
  #poll = new AbortController();
  #isSuspended = false;
  #isFilterChecked = false;
  #lastCommit: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly cluster: Cluster,
    identity: Identity,
    sessionMs: number,
    onChange: () => void,
  ) {
    this.#pin = new RegionPin(cluster);
    this.#request = {
      ...identity,
      member: randomUUID(),
      host: hostname(),
      sessionTimeoutMs: BigInt(sessionMs),
      appliesFilter: true,
    };
    this.assignment = new Assignment(sessionMs, () => {
      this.#poll.abort();
      onChange();
    });
  }

  /** Stops or resumes heartbeats. A member whose application is stuck must let its session expire. */
  suspend(isSuspended: boolean): void {
    if (isSuspended === this.#isSuspended) return;
    this.#isSuspended = isSuspended;
    this.assignment.endSession();
  }

  /** Forgets a session that has been left, so that the next `run` joins as a new member. */
  reset(): void {
    [this.#request.member, this.assignment.generation, this.#isSuspended] = [randomUUID(), 0n, false];
    this.assignment.endSession();
  }

  /** Sends heartbeats, one at a time, until the signal aborts or `failure` is set. It never rejects. */
  async run(stop: AbortSignal, retryTimeoutMs: number): Promise<void> {
    const { assignment } = this;
    const retrier = new Retrier(this.cluster, retryTimeoutMs);
    const third = Math.floor(assignment.sessionMs / 3);
    const unsubscribe = onAbort(stop, () => this.#poll.abort());
    for (let isFailing = false; !stop.aborted && !this.failure;) {
      assignment.checkSession(now());
      const { signal } = (this.#poll = new AbortController());
      if (this.#isSuspended) {
        await sleep(third, signal);
        continue;
      }
      const [node, sent, { renewedAt, generation }] = [
        this.#pin.pick(),
        { at: now(), version: assignment.version },
        assignment,
      ];
      // Skip the long poll after a failure: the session must be renewed quickly.
      const waitMs = renewedAt === undefined || isFailing ? 0 : Math.min(third, MAX_POLL_WAIT_MS);
      const timeoutMs =
        waitMs + Math.min(renewedAt === undefined ? Math.max(third, MIN_JOIN_TIMEOUT_MS) : third, 10_000);
      const request = {
        ...this.#request,
        holds: holdsOf(assignment.held.values()),
        uncommittedPartitions: assignment.uncommittedPartitions(),
        receivedHlc: assignment.receivedHlc,
        generation,
        waitMs: BigInt(waitMs),
      };
      try {
        const response = await this.#attempt(node, heartbeat, request, signal, timeoutMs);
        assignment.onResponse(sent, response, now());
        retrier.succeeded(node);
        isFailing = false;
        if (waitMs > 0 && response.generation === generation && now() - sent.at < MIN_POLL_TIME_MS)
          await sleep(MIN_POLL_TIME_MS, signal);
      } catch (error) {
        isFailing ||= !signal.aborted;
        // A joined member retries until its session expires, because a deleted stream may be recreated.
        const force = renewedAt !== undefined && !hasReason(error, 'GROUP_MEMBER_FENCED');
        await retrier.failed(node, error, signal, force, third).catch((final: unknown) => {
          if (signal.aborted) return;
          this.failure = asMeridianError(final);
          assignment.endSession();
        });
      }
    }
    unsubscribe();
  }

  /** Commits the processed events of the partitions, and returns those that are lost. Commits never overlap. */
  commit(partitions: Held[], signal?: AbortSignal): Promise<number[]> {
    const result = this.#lastCommit.then(async () => {
      const { assignment } = this;
      assignment.checkSession(now());
      const { due, position } = assignment.uncommitted(partitions);
      const owned = new Map(due.filter((held) => assignment.owns(held)).map((held) => [held.partition, held]));
      if (owned.size > 0) {
        const { stream, group, member } = this.#request;
        const request = { stream, group, member, holds: holdsOf(owned.values()), cursor: position.encode() };
        const { lost } = await this.#call(commit, request, signal);
        if (lost.length > 0) assignment.release(lost.flatMap((partition) => owned.get(partition) ?? []));
        for (const partition of lost) owned.delete(partition);
        for (const [key, next] of position.offsets) {
          const held = owned.get(partitionOf(key));
          if (held) assignment.onCommitted(held, key, next);
        }
      }
      return due.map(({ partition }) => partition).filter((partition) => !owned.has(partition));
    });
    this.#lastCommit = result.catch(() => undefined);
    return new Promise((resolve, reject) => {
      // The signal also ends the wait for an earlier commit.
      const unsubscribe = onAbort(signal, () => reject(signal?.reason as Error));
      void result.then(resolve, reject).finally(unsubscribe);
    });
  }

  /** Sends the last heartbeat. A static member only renews its session, which gives its successor time to start. */
  async leave(signal: AbortSignal): Promise<void> {
    const { generation, held, receivedHlc } = this.assignment;
    const leaves = !this.#request.instance;
    const holds = leaves ? [] : holdsOf(held.values());
    const uncommittedPartitions = this.assignment.uncommittedPartitions();
    const request = { ...this.#request, generation, leaves, holds, uncommittedPartitions, receivedHlc };
    await this.#call(heartbeat, request, signal);
  }

  #call<M extends typeof heartbeat | typeof commit>(method: M, request: RequestOf<M>, signal?: AbortSignal) {
    return this.cluster.retry((node) => this.#attempt(node, method, request, signal), signal, this.#pin.pick);
  }

  async #attempt<M extends typeof heartbeat | typeof commit>(
    node: Node,
    method: M,
    request: RequestOf<M>,
    signal?: AbortSignal,
    timeoutMs?: number,
  ): Promise<ResponseOf<M>> {
    try {
      if (!this.#isFilterChecked) await checkFilter(this.cluster, node, this.#request.filter, signal, timeoutMs);
      this.#isFilterChecked = true;
      if (this.#request.scope !== GroupScope.GLOBAL) await this.#checkRegion(node, signal);
      const response = await this.cluster.attempt(node, method, request, signal, timeoutMs);
      this.#pin.region = node.region ?? '';
      return response;
    } catch (error) {
      if (!signal?.aborted) this.#pin.onError(error);
      throw error;
    }
  }

  /** Throws a retryable error if the member would join a separate group in this node's region, and repeat the stream. */
  async #checkRegion(node: Node, signal: AbortSignal | undefined): Promise<void> {
    const { cluster } = this;
    const { stream, group } = this.#request;
    const [region, home] = [await cluster.regionOf(node, signal), this.#pin.region];
    if (region === (home || cluster.first.region)) return;
    // The node answers from its mirrors, so the other region may be down.
    const scopeIn = async (region: string) => {
      const { groups } = await cluster.attempt(node, listGroups, { stream, group, region }, signal);
      return groups.find((row) => row.group === group && !row.isQueue)?.scope;
    };
    const belongsTo = (region: string) => {
      const message = `group ${group} belongs to region ${region}; to let its members fail over, make it global`;
      return new MeridianError('NOT_LEADER', message, { retryable: true, details: { region } });
    };
    const local = await scopeIn('');
    if (local === GroupScope.GLOBAL) return;
    if (home) throw belongsTo(home);
    // The member is starting while its first endpoint is down.
    for (const { name } of (await cluster.topology(node, signal)).regions) {
      // Only the group of the first endpoint's region takes precedence over an existing group here.
      const isCandidate = local === undefined ? cluster.mayReach(name) : name === cluster.first.region;
      if (name !== region && isCandidate && (await scopeIn(name)) === GroupScope.REGION) throw belongsTo(name);
    }
  }
}
