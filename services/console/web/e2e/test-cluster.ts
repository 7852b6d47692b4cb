// A world of its own for a test: `meridian dev`, from the program that MERIDIAN_BIN names, on free ports and a folder that goes with it.

import { type ChildProcess, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';

const READY_WITHIN = 200_000;
/** For a machine on which not every free port may be taken. */
const BASE_PORT = process.env.MERIDIAN_BASE_PORT;

interface NodeEntry {
  id: number;
  admin: string;
  dir: string;
}

/** A node that was started and waits to be admitted. */
export interface Newcomer {
  id: number;
  disk: string;
  peer: string;
  client: string;
}

export interface WorldOptions {
  regions?: readonly string[];
  /** Nodes in each region. */
  nodes?: number;
  secure?: boolean;
  /** The environment of the cluster and of `run`. */
  env?: NodeJS.ProcessEnv;
}

export class LiveWorld {
  readonly #newcomers: ChildProcess[] = [];

  private constructor(
    private readonly dev: ChildProcess,
    private readonly folder: string,
    /** Where the console is. */
    readonly console: string,
    private readonly regions: ReadonlyMap<string, readonly NodeEntry[]>,
    private readonly env: NodeJS.ProcessEnv,
  ) {}

  static async start({
    regions: names = ['us', 'eu', 'ap'],
    nodes = 1,
    secure = false,
    env = process.env,
  }: WorldOptions = {}): Promise<LiveWorld> {
    const binary = process.env.MERIDIAN_BIN;
    if (binary === undefined)
      throw new Error(
        'MERIDIAN_BIN names no program: make build, then MERIDIAN_BIN=…/bin/meridian npm run e2e',
      );
    const folder = mkdtempSync(join(tmpdir(), 'meridian-e2e-'));
    const args = [
      'dev',
      '--data',
      folder,
      '--regions',
      names.join(','),
      '--nodes',
      String(nodes),
      '--processes',
      '--until-stdin-ends',
      ...(BASE_PORT === undefined ? [] : ['--base-port', BASE_PORT]),
    ];
    const dev = spawn(binary, secure ? [...args, '--secure'] : args, {
      env,
      stdio: ['pipe', 'pipe', 'pipe'],
    });
    const log: string[] = [];
    createInterface({ input: dev.stderr }).on('line', (line) => log.push(line));
    const told = new Map<string, string>();
    const ready = new Promise<void>((resolve, reject) => {
      const timer = setTimeout(
        () => reject(new Error(`the world is not ready:\n${log.join('\n')}`)),
        READY_WITHIN,
      );
      dev.once('exit', () => reject(new Error(`the world ended:\n${log.join('\n')}`)));
      createInterface({ input: dev.stdout }).on('line', (line) => {
        const [name = '', value = ''] = line.split(/: (.*)/);
        told.set(name, value);
        // It comes last.
        if (name !== 'cluster') return;
        clearTimeout(timer);
        resolve();
      });
    });
    await ready;
    const cluster = JSON.parse(readFileSync(told.get('cluster') ?? '', 'utf8')) as {
      regions: { name: string; nodes: NodeEntry[] }[];
    };
    const regions = new Map(cluster.regions.map((region) => [region.name, region.nodes]));
    return new LiveWorld(dev, folder, told.get('console') ?? '', regions, env);
  }

  /** The API key of a secure world's owner. */
  ownersKey(): string {
    const file = readdirSync(this.folder, { recursive: true, encoding: 'utf8' }).find((name) =>
      name.endsWith('owner.key'),
    );
    if (file === undefined) throw new Error('the world has no owner.key');
    return readFileSync(join(this.folder, file), 'utf8').trim();
  }

  /** Runs a command as the world's owner, and gives what it prints. */
  run(words: readonly string[], input = ''): string {
    const env = { ...this.env, MERIDIAN_CLUSTER: join(this.folder, 'cluster.json') };
    const done = spawnSync(process.env.MERIDIAN_BIN ?? '', words, { env, input, encoding: 'utf8' });
    if (done.status !== 0) throw new Error(`meridian ${words.join(' ')}: ${done.stderr}`);
    return done.stdout;
  }

  /** Ends the processes of a region's nodes as a power cut would: all, or so many of the last ones. */
  kill(region: string, count = Number.POSITIVE_INFINITY): void {
    for (const { dir } of (this.regions.get(region) ?? []).slice(-count)) {
      const pid = this.processes().find((pid) => commandOf(pid).some((word) => word.startsWith(`${dir}/`)));
      if (pid === undefined) throw new Error(`no process of ${dir}`);
      process.kill(pid, 'SIGKILL');
    }
  }

  /** Sets up and starts another node on ports of its own. The cluster does not know it yet. */
  async prepareNode(region: string): Promise<Newcomer> {
    const binary = process.env.MERIDIAN_BIN ?? '';
    const all = [...this.regions.values()].flat();
    const [founder] = this.regions.get(region) ?? [];
    const id = Math.max(...all.map((node) => node.id)) + this.#newcomers.length + 1;
    const [client, peer, admin] = (await freePorts(3)).map((port) => `127.0.0.1:${port}`);
    const folder = join(this.folder, `new-${id}`);
    mkdirSync(folder);
    const toml = readFileSync(join(founder?.dir ?? '', 'node.toml'), 'utf8')
      .replace(
        /^id = .*$/m,
        `id = ${id}\nadvertise_peer = "http://${peer}"\nadvertise_client = "http://${client}"`,
      )
      .replace(/\[listen\][^[]*/, `[listen]\nclient = "${client}"\npeer = "${peer}"\nadmin = "${admin}"\n\n`);
    writeFileSync(join(folder, 'node.toml'), toml);
    const options = { cwd: folder, encoding: 'utf8' } as const;
    const made = spawnSync(binary, ['format', '--config', 'node.toml'], options);
    const disk = /disk ([0-9a-f-]{36})/.exec(made.stdout + made.stderr)?.[1];
    if (disk === undefined) throw new Error(`format says no disk: ${made.stdout}${made.stderr}`);
    this.#newcomers.push(spawn(binary, ['serve', '--config', 'node.toml'], { cwd: folder, stdio: 'ignore' }));
    return { id, disk, peer: `http://${peer}`, client: `http://${client}` };
  }

  async end(): Promise<void> {
    for (const node of this.#newcomers) node.kill('SIGKILL');
    const ended = this.dev.exitCode === null ? once(this.dev, 'exit') : undefined;
    this.dev.stdin?.end();
    await ended;
    rmSync(this.folder, { recursive: true, force: true });
  }

  /** Those that this world has started, and no others. */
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

async function freePorts(count: number): Promise<number[]> {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => {
    const address = server.address();
    return typeof address === 'object' && address !== null ? address.port : 0;
  });
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports;
}
