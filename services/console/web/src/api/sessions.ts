// A client for the node's /session endpoint, which exchanges an API key for a cookie that scripts cannot
// read.

/** The name and colour of the banner that identifies this cluster. */
export interface Environment {
  name: string;
  /** #rrggbb. */
  colour: string;
}

/** The banner colour for an environment without a valid colour. */
const DEFAULT_COLOUR = '#5b6470';

export interface Session {
  /** Whether calls need a login. */
  login: 'none' | 'required';
  /** The logged-in principal, or `null`. */
  principal: string | null;
  /** The expiry time of the session, or `null` if not reported. */
  expiresAtMs: number | null;
  environment: Environment | null;
}

export interface Sessions {
  read(signal?: AbortSignal): Promise<Session>;
  /** Throws `LoginError` if the node rejects the key. */
  logIn(apiKey: string): Promise<void>;
  end(): Promise<void>;
}

/** The node rejected an API key. The message is the node's explanation. */
export class LoginError extends Error {
  override name = 'LoginError';
}

type Fetch = (path: string, init?: RequestInit) => Promise<Response>;

export function createSessions(fetchPath: Fetch): Sessions {
  return {
    async read(signal) {
      const response = await fetchPath('/session', { signal: signal ?? null, cache: 'no-store' });
      if (!response.ok) throw new Error(`GET /session: ${response.status}`);
      return parseSession(await response.json());
    },
    async logIn(apiKey) {
      const body = JSON.stringify({ api_key: apiKey });
      const headers = { 'content-type': 'application/json' };
      const response = await fetchPath('/session', { method: 'POST', headers, body });
      if (response.status === 401) throw new LoginError(await rejectionMessage(response));
      if (!response.ok) throw new Error(`POST /session: ${response.status}`);
    },
    async end() {
      const response = await fetchPath('/session', { method: 'DELETE' });
      if (!response.ok) throw new Error(`DELETE /session: ${response.status}`);
    },
  };
}

async function rejectionMessage(response: Response): Promise<string> {
  const body: unknown = await response.json().catch(() => null);
  const message = field(body, 'message');
  return typeof message === 'string' && message !== '' ? message : 'Invalid API key.';
}

/** Parses the body of `GET /session`. Throws if it is not a session. */
export function parseSession(body: unknown): Session {
  const login = field(body, 'login');
  if (login !== 'none' && login !== 'required') throw new Error('GET /session returned an invalid response');
  const principal = field(body, 'principal');
  const expires = field(body, 'expires_at_ms');
  return {
    login,
    principal: typeof principal === 'string' ? principal : null,
    expiresAtMs: typeof expires === 'number' ? expires : null,
    environment: parseEnvironment(field(body, 'environment')),
  };
}

function parseEnvironment(body: unknown): Environment | null {
  const name = field(body, 'name');
  const colour = field(body, 'colour');
  if (typeof name !== 'string' || name === '') return null;
  const isColour = typeof colour === 'string' && /^#[0-9a-f]{6}$/i.test(colour);
  return { name, colour: isColour ? colour : DEFAULT_COLOUR };
}

function field(value: unknown, name: string): unknown {
  return typeof value === 'object' && value !== null ? Reflect.get(value, name) : undefined;
}
