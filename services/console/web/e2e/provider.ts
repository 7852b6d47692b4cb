// A real OpenID Connect provider on the loopback interface, for tests. `node e2e/run-provider.js` starts it alone.

import { generateKeyPairSync, randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { createServer, type IncomingMessage, type Server, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import { text } from 'node:stream/consumers';
import Provider, { type Configuration, type JWK } from 'oidc-provider';

const CLIENT_ID = 'meridian';
const AUDIENCE = 'meridian';
/** The client that gets tokens with the client credentials flow. */
export const SERVICE_ID = 'billing';
const SERVICE_SECRET = 'billing-secret';
/** A resource indicator is this prefix and the audience of the token. */
const RESOURCE_PREFIX = 'urn:test:';
const DEFAULT_TOKEN_SECONDS = 300;
const DAY_SECONDS = 86_400;

export interface User {
  groups: string[];
  /** The lifetime of the user's access tokens. */
  tokenSeconds?: number;
}

export class TestProvider {
  /** The users by email address. They need no password. Deleting a user ends the renewal of their tokens. */
  readonly users = new Map<string, User>();
  readonly issuer: string;
  /** How far the clock that dates the next service token is ahead. */
  #clockOffsetSeconds = 0;
  readonly #server: Server;
  #provider: Provider;

  private constructor(server: Server) {
    this.#server = server;
    this.issuer = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    this.#provider = this.#createProvider();
    server.on('request', (request, response) => {
      const isLoginPage = request.url?.startsWith('/interaction/');
      const handled = isLoginPage
        ? this.#logIn(request, response)
        : this.#provider.callback()(request, response);
      handled.catch((error: unknown) => response.writeHead(400).end(String(error)));
    });
  }

  static async start(port = 0): Promise<TestProvider> {
    const server = createServer().listen(port, '127.0.0.1');
    await once(server, 'listening');
    return new TestProvider(server);
  }

  /** The table for node.toml that trusts this provider. */
  get nodeSettings(): string {
    return `[[auth.oidc]]\nissuer = "${this.issuer}"\naudience = "${AUDIENCE}"\nclient_id = "${CLIENT_ID}"\n`;
  }

  /** Replaces the signing key, and withdraws the old one. */
  rotateKey(): void {
    this.#provider = this.#createProvider();
  }

  /** Gets a token with the client credentials flow. Calls must not overlap. */
  async serviceToken({ audience = AUDIENCE, clockOffsetSeconds = 0 } = {}): Promise<string> {
    this.#clockOffsetSeconds = clockOffsetSeconds;
    const response = await fetch(`${this.issuer}/token`, {
      method: 'POST',
      headers: { authorization: `Basic ${btoa(`${SERVICE_ID}:${SERVICE_SECRET}`)}` },
      body: new URLSearchParams({ grant_type: 'client_credentials', resource: RESOURCE_PREFIX + audience }),
    });
    if (!response.ok) throw new Error(`the provider issued no token: ${await response.text()}`);
    return (await response.json()).access_token;
  }

  async stop(): Promise<void> {
    if (!this.#server.listening) return;
    const closed = once(this.#server.close(), 'close');
    this.#server.closeAllConnections();
    await closed;
  }

  #createProvider(): Provider {
    const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });
    const provider = new Provider(this.issuer, {
      ...staticSettings(),
      jwks: { keys: [{ ...(privateKey.export({ format: 'jwk' }) as JWK), kid: randomUUID() }] },
      findAccount: (_, email) =>
        this.users.has(email) ? { accountId: email, claims: () => ({ sub: email, email }) } : undefined,
      extraTokenClaims: (_, token) =>
        token.kind === 'AccessToken'
          ? { email: token.accountId, email_verified: true, groups: this.users.get(token.accountId)?.groups }
          : undefined,
      formats: {
        customizers: {
          jwt: (_, token, jwt) => {
            const offset = token.kind === 'ClientCredentials' ? this.#clockOffsetSeconds : 0;
            const [iat, exp] = [jwt.payload.iat, jwt.payload.exp].map((time) => Number(time) + offset);
            Object.assign(jwt.payload, { iat, nbf: iat, exp });
          },
        },
      },
      ttl: {
        AccessToken: (_, { accountId }) => this.users.get(accountId)?.tokenSeconds ?? DEFAULT_TOKEN_SECONDS,
        ClientCredentials: DEFAULT_TOKEN_SECONDS,
        IdToken: DEFAULT_TOKEN_SECONDS,
        DeviceCode: DAY_SECONDS,
        Grant: DAY_SECONDS,
        Interaction: DAY_SECONDS,
        RefreshToken: DAY_SECONDS,
        Session: DAY_SECONDS,
      },
    });
    provider.use(async (context, next) => {
      await next();
      // Clients of the device flow otherwise poll every 5 seconds.
      if (context.path === '/device/auth') Object.assign(context.body ?? {}, { interval: 1 });
    });
    return provider;
  }

  /** Shows the login form, and handles its submission. A login also gives the user's consent. */
  async #logIn(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const provider = this.#provider;
    if (request.method !== 'POST') {
      const form =
        '<form method="post"><label>Email <input name="email"></label> <button>Sign in</button></form>';
      response.writeHead(200, { 'content-type': 'text/html' }).end(htmlPage(form));
      return;
    }
    const accountId = new URLSearchParams(await text(request)).get('email') ?? '';
    if (!this.users.has(accountId)) {
      const denial = { error: 'access_denied', error_description: `unknown user ${accountId}` };
      return provider.interactionFinished(request, response, denial);
    }
    const grant = new provider.Grant({ accountId, clientId: CLIENT_ID });
    grant.addOIDCScope('openid email profile');
    const result = { login: { accountId }, consent: { grantId: await grant.save() } };
    return provider.interactionFinished(request, response, result);
  }
}

function staticSettings(): Configuration {
  return {
    clients: [
      {
        client_id: CLIENT_ID,
        token_endpoint_auth_method: 'none',
        // The loopback redirects of a native client match any port.
        application_type: 'native',
        redirect_uris: [
          'http://127.0.0.1/callback',
          'http://127.0.0.1/login/callback',
          'http://localhost/login/callback',
        ],
        grant_types: ['authorization_code', 'refresh_token', 'urn:ietf:params:oauth:grant-type:device_code'],
      },
      {
        client_id: SERVICE_ID,
        client_secret: SERVICE_SECRET,
        grant_types: ['client_credentials'],
        response_types: [],
      },
    ],
    claims: { email: ['email'], profile: ['name'] },
    cookies: { keys: ['test'] },
    pkce: { required: () => true },
    // Like Keycloak, issue refresh tokens without the scope offline_access. Each one is valid only once.
    issueRefreshToken: () => true,
    rotateRefreshToken: true,
    expiresWithSession: () => false,
    // The library's default pages load a font from the internet, so all of them are replaced.
    renderError: (context, { error }) => {
      context.body = htmlPage(`<p>The request failed: ${encodeURIComponent(error)}</p>`);
    },
    features: {
      clientCredentials: { enabled: true },
      devInteractions: { enabled: false },
      rpInitiatedLogout: { enabled: false },
      deviceFlow: {
        enabled: true,
        userCodeInputSource: (context, form) => {
          context.body = htmlPage(`${form}<button form="op.deviceInputForm">Continue</button>`);
        },
        userCodeConfirmSource: (context, form) => {
          context.body = htmlPage(`${form}<button form="op.deviceConfirmForm">Confirm</button>`);
        },
        successSource: (context) => {
          context.body = htmlPage('<p>The device is logged in.</p>');
        },
      },
      resourceIndicators: {
        enabled: true,
        defaultResource: () => RESOURCE_PREFIX + AUDIENCE,
        useGrantedResource: () => true,
        getResourceServerInfo: (_, resource) => ({
          scope: '',
          audience: resource.slice(RESOURCE_PREFIX.length),
          accessTokenFormat: 'jwt',
        }),
      },
    },
  };
}

function htmlPage(body: string): string {
  return `<!doctype html><html lang="en"><title>Test provider</title><h1>Test provider</h1>${body}</html>`;
}
