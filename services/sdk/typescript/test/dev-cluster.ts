// Runs `meridian dev` from MERIDIAN_BIN, for this client's tests and the console's browser tests.

import { spawn, type SpawnOptionsWithoutStdio } from 'node:child_process';
import { readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout } from 'node:timers/promises';

export type NodeEntry = { id: number; endpoint: string; admin: string; dir: string };
export type DevCluster = Awaited<ReturnType<typeof startDev>>;

/** Starts a cluster in `dir`, and waits until it is ready. `stop` also deletes `dir`. */
export async function startDev(dir: string, flags: string[], timeoutMs: number, options: SpawnOptionsWithoutStdio) {
  if (!process.env.MERIDIAN_BIN) throw new Error('set MERIDIAN_BIN to the path of the meridian binary');
  const child = spawn(process.env.MERIDIAN_BIN, ['dev', '--data', dir, ...flags], options);
  const exited = new Promise<boolean>((resolve) => child.once('exit', () => resolve(true)));
  const output = { stdout: '', stderr: '' };
  child.stdout.on('data', (data: Buffer) => (output.stdout += data.toString()));
  child.stderr.on('data', (data: Buffer) => (output.stderr += data.toString()));
  const stop = async () => {
    if (flags.includes('--until-stdin-ends')) child.stdin.end();
    else child.kill('SIGINT');
    await exited;
    rmSync(dir, { recursive: true, force: true });
  };
  const deadline = Date.now() + timeoutMs;
  while (!output.stdout.includes('\ncluster: ')) {
    if ((await Promise.race([exited, setTimeout(10)])) || Date.now() > deadline) {
      await stop();
      throw new Error(`the cluster did not start:\n${output.stdout}${output.stderr}`);
    }
  }
  const file = join(dir, 'cluster.json');
  const { regions } = JSON.parse(readFileSync(file, 'utf8')) as { regions: { name: string; nodes: NodeEntry[] }[] };
  return { pid: child.pid, file, regions, console: /^console: (.*)/m.exec(output.stdout)?.[1] ?? '', stop };
}
