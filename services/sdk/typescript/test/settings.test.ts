// Checks how options, the environment, contexts and key files are resolved. No test opens a connection.

import assert from 'node:assert/strict';
import { chmodSync, mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import { Credentials } from '../src/config/credentials.js';
import { resolveSettings, type Settings } from '../src/config/settings.js';
import { tempDir } from './support.js';

const keyOf = (digit: string) => `mk_${digit.repeat(16)}_${digit.repeat(64)}`;

test('options override the environment, which overrides the current context', (t) => {
  const XDG_CONFIG_HOME = tempDir(t);
  mkdirSync(join(XDG_CONFIG_HOME, 'meridian'));
  const toml =
    'current = "prod"\n[contexts.prod]\nendpoints = ["prod.test:1"]\ntenant = "shop"\ntls_ca = "/ca"\napi_key_file = "/key"\n';
  writeFileSync(join(XDG_CONFIG_HOME, 'meridian/contexts.toml'), toml, { mode: 0o600 });
  const current = resolveSettings({}, { XDG_CONFIG_HOME });
  assert.deepEqual(
    [current.endpoints, current.tenant, current.credentials.apiKeyFile],
    [['https://prod.test:1'], 'shop', '/key'],
  );

  const env = { XDG_CONFIG_HOME, MERIDIAN_ENDPOINT: 'a.test:1, b.test:2' };
  const direct = resolveSettings({}, env);
  assert.deepEqual(direct.endpoints, ['http://a.test:1', 'http://b.test:2']);
  assert.equal(direct.credentials.apiKeyFile, undefined, "a context's key goes only to its own cluster");
  assert.deepEqual(resolveSettings({ context: 'prod' }, { ...env, MERIDIAN_API_KEY: keyOf('a') }), current);
  assert.throws(() => resolveSettings({ context: 'dev' }, env), /available contexts: prod/);
});

test('invalid settings name their fault', () => {
  const cases: [Settings, Record<string, string>, RegExp][] = [
    [{}, {}, /no cluster specified/],
    [{ endpoints: [] }, {}, /no cluster specified/],
    [{ endpoints: 'a.test' }, {}, /invalid endpoint "a.test"/],
    [{ endpoints: 'ftp://a.test:1' }, {}, /invalid endpoint/],
    [{ endpoints: 'a.test:1', region: 'us' }, {}, /region needs a cluster.json/],
    [{ endpoints: 'http://a.test:1', caFile: 'ca' }, {}, /need TLS/],
    [{ endpoints: 'http://a.test:1', apiKey: keyOf('a') }, {}, /unencrypted/],
    [{}, { MERIDIAN_ENDPOINT: 'a.test:1', MERIDIAN_CONTEXT: 'prod' }, /both set/],
  ];
  for (const [settings, env, message] of cases) {
    assert.throws(() => resolveSettings(settings, env), { reason: 'BAD_SETTINGS', message });
  }
  resolveSettings({ endpoints: 'http://127.0.0.1:1', apiKey: keyOf('a') }, {});
  resolveSettings({ endpoints: 'http://a.test:1', apiKey: keyOf('a') }, { MERIDIAN_ALLOW_PLAIN_KEY: '1' });
});

test('a key file is reloaded, and must be private', (t) => {
  const [apiKeyFile, warnings] = [join(tempDir(t), 'key'), [] as string[]];
  const logger = { warn: (message: string) => warnings.push(message) };
  writeFileSync(apiKeyFile, `${keyOf('a')}\n`, { mode: 0o600 });
  const credentials = new Credentials({ apiKeyFile }, logger);
  writeFileSync(apiKeyFile, 'mk_');
  assert.deepEqual([credentials.apiKey(true), credentials.apiKey(true), warnings.length], [keyOf('a'), keyOf('a'), 1]);
  writeFileSync(apiKeyFile, `\ufeff${keyOf('b')}\r\n`, 'utf16le');
  assert.equal(credentials.apiKey(true), keyOf('b'));
  chmodSync(apiKeyFile, 0o644);
  assert.throws(() => new Credentials({ apiKeyFile }, logger), /chmod 600/);
  assert.throws(
    () => new Credentials({ apiKeyFile: keyOf('a') }, logger),
    (error) => !String(error).includes(keyOf('a')),
  );
});
