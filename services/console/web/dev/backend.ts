// A fake backend for developing the console without a node: `npm run dev -- --mode fake`. Never part of a build.

import { create } from '@bufbuild/protobuf';
import { Code, ConnectError, createRouterTransport, type HandlerContext } from '@connectrpc/connect';
import type { Backend } from '../src/api/backend';
import { LoginError, type Session } from '../src/api/sessions';
import { AccessService } from '../src/gen/meridian/v1/access_pb';
import { ClusterService, GetNodeResponseSchema } from '../src/gen/meridian/v1/cluster_pb';
import { DryRunService } from '../src/gen/meridian/v1/dry_run_pb';
import { EventService } from '../src/gen/meridian/v1/events_pb';
import { GroupService } from '../src/gen/meridian/v1/groups_pb';
import { QueueService } from '../src/gen/meridian/v1/queues_pb';
import { SchemaService } from '../src/gen/meridian/v1/schemas_pb';
import { SearchService } from '../src/gen/meridian/v1/search_pb';
import { StatsService } from '../src/gen/meridian/v1/stats_pb';
import { StreamService } from '../src/gen/meridian/v1/streams_pb';
import { FakeCluster } from './cluster';
import { groupCalls, groupStatsCalls, queueCalls } from './groups';
import { schemaCalls } from './schemas';
import { streamStatsCalls } from './stream-stats';
import { accessCalls, eventCalls, laneCalls, streamCalls } from './streams';

const CONFIGURATION = `[node]
id = 1
region = "us"
data = "/var/lib/meridian"

[listen]
client = "0.0.0.0:7401"
peer = "0.0.0.0:7501"
admin = "127.0.0.1:7601"

[limits]
connections = 4096
publish_bytes_in_flight = "256MiB"
`;
const METRICS = `# HELP meridian_published_events_total Published events that were acknowledged.
# TYPE meridian_published_events_total counter
meridian_published_events_total 123456
# HELP meridian_link_live 1 if the link is live.
# TYPE meridian_link_live gauge
meridian_link_live{source="eu"} 1
meridian_link_live{source="ap"} 1
# HELP meridian_held_bytes Bytes retained past their retention limit because another region has not mirrored them yet.
# TYPE meridian_held_bytes gauge
meridian_held_bytes 9126805504
# HELP meridian_held_limit_bytes Limit for held_bytes, set by storage.held_for_regions.
# TYPE meridian_held_limit_bytes gauge
meridian_held_limit_bytes 10737418240
`;

const PRINCIPAL_KEY = 'meridian.fake-principal';
const USER = 'user:ada@example.com';

/** Set VITE_LOGIN to `key` to require a login, or to `sso` to offer single sign-on too. */
export function fakeBackend(): Backend {
  const cluster = new FakeCluster(Number(import.meta.env.VITE_REGIONS ?? 3));
  let session: Session = {
    login: import.meta.env.VITE_LOGIN === undefined ? 'none' : 'required',
    // The session must survive the page loads of a single sign-on.
    principal: sessionStorage.getItem(PRINCIPAL_KEY),
    expiresAtMs: null,
    environment: { name: 'production', colour: '#a3262f' },
    sso: import.meta.env.VITE_LOGIN === 'sso' ? { issuer: 'https://login.example.com' } : null,
  };
  const setPrincipal = async (principal: string | null) => {
    session = { ...session, principal };
    if (principal === null) sessionStorage.removeItem(PRINCIPAL_KEY);
    else sessionStorage.setItem(PRINCIPAL_KEY, principal);
  };
  const transport = createRouterTransport(({ service }) => {
    service(ClusterService, {
      ...laneCalls,
      getWorld: ({ historyMs }) => cluster.now(Number(historyMs)),
      getTopology: (_, context) => cluster.topology(targetNode(cluster, context)),
      listShards: (_, context) => cluster.shards(targetNode(cluster, context)),
      getBalance: (_, context) => cluster.balance(targetNode(cluster, context)),
      updateBalance: ({ pause }) => {
        cluster.isBalancingPaused = pause;
        return {};
      },
      getLag: (_, context) => {
        targetNode(cluster, context);
        return {};
      },
      getNode: (_, context) => {
        const { node, usage } = cluster.node(targetNode(cluster, context));
        return create(GetNodeResponseSchema, {
          ...(node && { node }),
          ...(usage && { usage }),
          configuration: CONFIGURATION,
          // The second region reports a gap.
          metrics: node?.region === 'eu' ? `${METRICS}meridian_gap_events{region="eu"} 22292\n` : METRICS,
        });
      },
      drainNode: ({ node, undo }) => {
        cluster.drain(node, !undo);
        return {};
      },
      removeNode: () => {
        throw new ConnectError('cannot remove a node from the simulated cluster', Code.FailedPrecondition);
      },
    });
    service(AccessService, {
      ...accessCalls,
      whoAmI: () => ({
        principal: session.principal ?? '',
        tenant: 'default',
        ...(session.principal !== null && {
          grants: [{ principal: USER, role: 'owner', resource: 'cluster' }],
        }),
        ...(session.sso !== null && {
          groups: Array.from({ length: 500 }, (_, index) => `group:/teams/Team ${index + 1}`),
          tokenIssuer: session.sso.issuer,
          tokenExpiresAtMs: BigInt(Date.now() + 300_000),
        }),
      }),
    });
    service(DryRunService, { validateChanges: ({ changes }) => ({ results: changes.map(() => ({})) }) });
    service(StreamService, streamCalls);
    service(StatsService, { ...streamStatsCalls, ...groupStatsCalls });
    service(EventService, eventCalls);
    service(SearchService, {
      searchEvents: () => {
        throw new ConnectError(
          'cannot search the simulated cluster: run `npm run dev` against a node',
          Code.FailedPrecondition,
        );
      },
    });
    service(GroupService, groupCalls);
    service(QueueService, queueCalls);
    service(SchemaService, schemaCalls);
  });
  return {
    transport,
    sessions: {
      read: async () => session,
      logIn: async (key) => {
        if (!key.startsWith('mk_')) throw new LoginError('invalid API key: keys start with mk_');
        await setPrincipal(USER);
      },
      startSso: async () => ({
        url: '/login/callback?code=fake&state=fake',
        state: 'fake',
        verifier: 'fake',
      }),
      finishSso: () => setPrincipal(USER),
      end: () => setPrincipal(null),
    },
  };
}

/** Returns the id of the node that a request targets. Throws if that node is down. */
function targetNode(cluster: FakeCluster, { requestHeader }: HandlerContext): number {
  const node = Number(requestHeader.get('meridian-node') ?? 1);
  if (cluster.node(node).node?.live === true) return node;
  throw new ConnectError(`node ${node} is not reached from here`, Code.Unavailable);
}
