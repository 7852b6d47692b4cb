// A temporary cluster for a test. Runs `meridian dev` from MERIDIAN_BIN on free ports, in a directory that is deleted afterwards.

import { type ChildProcess, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { type DevCluster, type NodeEntry, startDev } from '../../../sdk/typescript/test/dev-cluster.ts';

const READY_TIMEOUT_MS = 200_000;
/** The cluster's first port, for machines on which only some ports may be used. */
const BASE_PORT = process.env.MERIDIAN_BASE_PORT;

/** A node that was started and waits to be admitted. */
export interface PendingNode {
  id: number;
  disk: string;
  peer: string;
  client: string;
}

export interface ClusterOptions {
  regions?: readonly string[];
  /** Nodes in each region. */
  nodes?: number;
  /** Zones, which the nodes of each region take in turn. */
  zones?: readonly string[];
  secure?: boolean;
  /** The environment of the cluster and of `run`. */
  env?: NodeJS.ProcessEnv;
}

export class TestCluster {
  readonly #pendingNodes: ChildProcess[] = [];

  private constructor(
    private readonly dev: DevCluster,
    private readonly directory: string,
    /** The console's base URL. */
    readonly console: string,
    private readonly regions: ReadonlyMap<string, readonly NodeEntry[]>,
    private readonly env: NodeJS.ProcessEnv,
  ) {}

  static async start({
    regions: names = ['us', 'eu', 'ap'],
    nodes = 1,
    zones,
    secure = false,
    env = process.env,
  }: ClusterOptions = {}): Promise<TestCluster> {
    const directory = mkdtempSync(join(tmpdir(), 'meridian-e2e-'));
    const args = [
      '--regions',
      names.join(','),
      '--nodes',
      String(nodes),
      '--processes',
      '--until-stdin-ends',
      ...(zones === undefined ? [] : ['--zones', zones.join(',')]),
      ...(BASE_PORT === undefined ? [] : ['--base-port', BASE_PORT]),
    ];
    const dev = await startDev(directory, secure ? [...args, '--secure'] : args, READY_TIMEOUT_MS, { env });
    const regions = new Map(dev.regions.map((region) => [region.name, region.nodes]));
    return new TestCluster(dev, directory, dev.console, regions, env);
  }

  /** Returns the base URL of the console of a region's first node. */
  consoleIn(region: string): string {
    const url = new URL(this.console);
    url.port = this.regions.get(region)?.[0]?.admin.split(':').at(-1) ?? '';
    return url.origin;
  }

  /** Returns the owner's API key. Only a secure cluster has one. */
  ownerKey(): string {
    const file = readdirSync(this.directory, { recursive: true, encoding: 'utf8' }).find((name) =>
      name.endsWith('owner.key'),
    );
    if (file === undefined) throw new Error('the cluster has no owner.key');
    return readFileSync(join(this.directory, file), 'utf8').trim();
  }

  /** Runs a CLI command as the cluster's owner, and returns its standard output. */
  run(args: readonly string[], input = ''): string {
    const env = { ...this.env, MERIDIAN_CLUSTER: join(this.directory, 'cluster.json') };
    const result = spawnSync(process.env.MERIDIAN_BIN ?? '', args, { env, input, encoding: 'utf8' });
    if (result.status !== 0) throw new Error(`meridian ${args.join(' ')}: ${result.stderr}`);
    return result.stdout;
  }

  /** Kills the last `count` nodes of a region with SIGKILL, or all of them by default. */
  kill(region: string, count = Number.POSITIVE_INFINITY): void {
    for (const { dir } of (this.regions.get(region) ?? []).slice(-count)) {
      const pid = this.processes().find((pid) => commandOf(pid).some((word) => word.startsWith(`${dir}/`)));
      if (pid === undefined) throw new Error(`no process of ${dir}`);
      process.kill(pid, 'SIGKILL');
    }
  }

  /** Formats and starts another node on free ports, without adding it to the cluster. */
  async prepareNode(region: string): Promise<PendingNode> {
    const binary = process.env.MERIDIAN_BIN ?? '';
    const all = [...this.regions.values()].flat();
    const [founder] = this.regions.get(region) ?? [];
    const id = Math.max(...all.map((node) => node.id)) + this.#pendingNodes.length + 1;
    const [client, peer, admin] = (await freePorts(3)).map((port) => `127.0.0.1:${port}`);
    const directory = join(this.directory, `new-${id}`);
    mkdirSync(directory);
    const toml = readFileSync(join(founder?.dir ?? '', 'node.toml'), 'utf8')
      .replace(
        /^id = .*$/m,
        `id = ${id}\nadvertise_peer = "http://${peer}"\nadvertise_client = "http://${client}"`,
      )
      .replace(/\[listen\][^[]*/, `[listen]\nclient = "${client}"\npeer = "${peer}"\nadmin = "${admin}"\n\n`);
    writeFileSync(join(directory, 'node.toml'), toml);
    const options = { cwd: directory, encoding: 'utf8' } as const;
    const formatted = spawnSync(binary, ['format', '--config', 'node.toml'], options);
    const disk = /disk ([0-9a-f-]{36})/.exec(formatted.stdout + formatted.stderr)?.[1];
    if (disk === undefined) throw new Error(`format says no disk: ${formatted.stdout}${formatted.stderr}`);
    this.#pendingNodes.push(
      spawn(binary, ['serve', '--config', 'node.toml'], { cwd: directory, stdio: 'ignore' }),
    );
    return { id, disk, peer: `http://${peer}`, client: `http://${client}` };
  }

  async stop(): Promise<void> {
    for (const node of this.#pendingNodes) node.kill('SIGKILL');
    await this.dev.stop();
  }

  /** Returns the ids of the processes that this cluster has started. */
  private processes(): number[] {
    const { pid } = this.dev;
    return readdirSync(`/proc/${pid}/task`).flatMap((task) =>
      readFileSync(`/proc/${pid}/task/${task}/children`, 'utf8').split(' ').filter(Boolean).map(Number),
    );
  }
}

function commandOf(pid: number): string[] {
  return readFileSync(`/proc/${pid}/cmdline`, 'utf8').split('\0');
}

export async function freePorts(count: number): Promise<number[]> {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => {
    const address = server.address();
    return typeof address === 'object' && address !== null ? address.port : 0;
  });
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports;
}
