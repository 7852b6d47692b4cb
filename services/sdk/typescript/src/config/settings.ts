// Resolves endpoints and credentials from options, the environment, contexts and cluster files, as the CLI does.

import { existsSync } from 'node:fs';
import { dirname, isAbsolute, join, resolve } from 'node:path';
import { parse as parseToml } from 'smol-toml';
import { messageOf, settingsError } from '../errors.js';
import { readSecret, readText } from './files.js';
import type { TokenSource } from './tokens.js';

/** The client's identity, and the CA that it trusts. The client reloads the files when they change. */
export interface CredentialSettings {
  /** An API key or a JWT access token. */
  apiKey?: string | undefined;
  /** Path of a file with an API key or a JWT access token. */
  apiKeyFile?: string | undefined;
  /** Supplies access tokens, instead of `apiKey` or `apiKeyFile`. */
  tokenSource?: TokenSource | undefined;
  /** Path of the CA certificate that signed the nodes' certificates. The default is Node.js's trusted CAs. */
  caFile?: string | undefined;
  /** Path of the client certificate, for mutual TLS. */
  certFile?: string | undefined;
  /** Path of the client certificate's private key. */
  keyFile?: string | undefined;
}

/** Selects a cluster. Missing fields come from `MERIDIAN_*` environment variables or the current context. */
export interface Settings extends CredentialSettings {
  /** Node URLs, nearest region first. The client discovers the other nodes of these regions. */
  endpoints?: string | readonly string[] | undefined;
  /** Path of a `cluster.json`, as written by `meridian dev`. */
  cluster?: string | undefined;
  /** Name of a context created with `meridian context create`. */
  context?: string | undefined;
  /** Selects one region of `cluster`. */
  region?: string | undefined;
  /** The tenant that owns the streams. The default is the principal's own. */
  tenant?: string | undefined;
  /** The client's availability zone. Consumers read from a node in it, or from any node while none is reachable. */
  zone?: string | undefined;
}

export interface ResolvedSettings {
  /** The scheme, host and port of each node. */
  endpoints: string[];
  tenant: string | undefined;
  zone: string | undefined;
  credentials: CredentialSettings;
}

type Environment = Record<string, string | undefined>;
type CredentialFiles = Partial<Record<'tls_ca' | 'tls_cert' | 'tls_key' | 'api_key_file', string>>;
type Context = CredentialFiles & Pick<Settings, 'endpoints' | 'cluster' | 'region' | 'tenant'>;
type ClusterFile = CredentialFiles & { regions: { name: string; nodes: { endpoint: string }[] }[] };

const SOURCE_VARIABLES = ['MERIDIAN_CLUSTER', 'MERIDIAN_ENDPOINT', 'MERIDIAN_CONTEXT'];
const CONTEXT_KEYS = ['cluster', 'endpoints', 'region', 'tenant', 'tls_ca', 'tls_cert', 'tls_key', 'api_key_file'];
const LOOPBACK = /^http:\/\/(localhost|127(\.\d+){3}|\[::1\]):/;

const withoutEmpty = <T extends object>(fields: T) =>
  Object.fromEntries(Object.entries(fields).filter(([, value]) => value && String(value))) as T;

const hasBearer = (source: CredentialSettings) => Boolean(source.apiKey ?? source.apiKeyFile ?? source.tokenSource);

export function resolveSettings(options: Settings, environment: Environment = process.env): ResolvedSettings {
  const [settings, env] = [withoutEmpty(options), withoutEmpty(environment)];
  if (settings.cluster && settings.endpoints) throw settingsError('cluster and endpoints are both set; set only one');
  const isExplicit = Boolean(settings.cluster ?? settings.endpoints ?? settings.context);
  const variables = isExplicit ? [] : SOURCE_VARIABLES.filter((name) => env[name]);
  if (variables.length > 1) throw settingsError(`${variables.join(' and ')} are both set; unset one of them`);

  const direct = isExplicit ? settings : { cluster: env.MERIDIAN_CLUSTER, endpoints: env.MERIDIAN_ENDPOINT };
  const hasAddress = Boolean(direct.cluster ?? direct.endpoints);
  const context = settings.context || !hasAddress ? loadContext(settings.context ?? env.MERIDIAN_CONTEXT, env) : {};
  const { cluster, endpoints } = hasAddress ? direct : context;
  const region = settings.region ?? (settings.cluster ? undefined : context.region);
  if (region && !cluster) throw settingsError('region needs a cluster.json; list only its nodes in endpoints instead');
  const file = cluster ? readCluster(cluster, region) : undefined;

  const saved = [credentialsOf(context), file?.credentials ?? {}];
  const { MERIDIAN_TLS_CA: caFile, MERIDIAN_TLS_CERT: certFile, MERIDIAN_TLS_KEY: keyFile } = env;
  const fromEnv = { caFile, certFile, keyFile, apiKey: env.MERIDIAN_API_KEY, apiKeyFile: env.MERIDIAN_API_KEY_FILE };
  const sources: CredentialSettings[] = isExplicit ? [settings, ...saved, fromEnv] : [settings, fromEnv, ...saved];
  // The identity comes from one source, so that one principal's certificate is never combined with another's key.
  const identity = sources.find((source) => hasBearer(source) || (source.certFile ?? source.keyFile));
  const credentials = { ...identity, caFile: sources.find((source) => source.caFile)?.caFile };

  const scheme = (credentials.caFile ?? credentials.certFile) ? 'https' : 'http';
  const list = [file?.endpoints ?? endpoints ?? []].flat().flatMap((urls) => urls.split(','));
  const urls = list.map((url) => parseEndpoint(url.trim(), scheme));
  if (urls.length === 0) {
    throw settingsError(
      'no cluster specified; pass endpoints, set MERIDIAN_ENDPOINT, or run `meridian context create`',
    );
  }
  for (const url of urls.filter((url) => url.startsWith('http:'))) {
    if (settings.caFile ?? settings.certFile) throw settingsError(`caFile and certFile need TLS, but ${url} has none`);
    if (hasBearer(credentials) && !LOOPBACK.test(url) && !env.MERIDIAN_ALLOW_PLAIN_KEY) {
      const remedy = 'use https://, or set MERIDIAN_ALLOW_PLAIN_KEY=1 on a trusted network';
      throw settingsError(`cannot send the API key or access token to ${url} unencrypted; ${remedy}`);
    }
  }
  const zone = settings.zone ?? env.MERIDIAN_ZONE;
  return { endpoints: urls, tenant: settings.tenant ?? context.tenant, zone, credentials };
}

function credentialsOf(files: CredentialFiles, dir = '.'): CredentialSettings {
  const paths = [files.tls_ca, files.tls_cert, files.tls_key, files.api_key_file];
  const [caFile, certFile, keyFile, apiKeyFile] = paths.map((path) => (path ? resolve(dir, path) : undefined));
  return { caFile, certFile, keyFile, apiKeyFile };
}

/** Returns the named context, or else the current one. */
function loadContext(name: string | undefined, env: Environment): Context {
  const dir = [env.XDG_CONFIG_HOME, env.HOME && join(env.HOME, '.config')].find((path) => path && isAbsolute(path));
  const path = dir && join(dir, 'meridian', 'contexts.toml');
  let file: { current?: string; contexts?: Record<string, Context> } = {};
  if (path && existsSync(path)) file = parseFile(path, readSecret(path), parseToml);
  name ??= file.current;
  if (!name) return {};
  const context = file.contexts?.[name];
  const available = Object.keys(file.contexts ?? {}).join(', ') || 'none';
  if (!context) throw settingsError(`context ${name} does not exist; available contexts: ${available}`);
  const unknown = Object.keys(context).find((key) => !CONTEXT_KEYS.includes(key));
  if (unknown) throw settingsError(`context ${name} has the unknown key ${unknown}`);
  return withoutEmpty(context);
}

function readCluster(path: string, region: string | undefined) {
  return parseFile(path, readText(path), (text) => {
    const file = JSON.parse(text) as ClusterFile;
    const nodes = file.regions.filter(({ name }) => !region || name === region).flatMap(({ nodes }) => nodes);
    const available = file.regions.map(({ name }) => name).join(', ');
    if (nodes.length === 0) throw new Error(`region ${region ?? ''} has no nodes; available regions: ${available}`);
    return { endpoints: nodes.map((node) => node.endpoint.trim()), credentials: credentialsOf(file, dirname(path)) };
  });
}

function parseFile<T>(path: string, text: string, parse: (text: string) => T): T {
  try {
    return parse(text);
  } catch (error) {
    throw settingsError(`cannot use ${path}: ${messageOf(error)}`);
  }
}

function parseEndpoint(text: string, defaultScheme: string): string {
  const [, scheme = defaultScheme, address] = /^(?:(https?):\/\/)?([^\s/@?#]+:\d+)\/?$/.exec(text) ?? [];
  if (address && URL.canParse(`${scheme}://${address}`)) return `${scheme}://${address}`;
  throw settingsError(`invalid endpoint "${text}": expected https://HOST:PORT or http://HOST:PORT`);
}
