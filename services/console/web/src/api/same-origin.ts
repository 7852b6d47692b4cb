// The backend that talks to the node that served the page.

import { createGrpcWebTransport } from '@connectrpc/connect-web';
import type { Backend } from './backend';
import { createSessions } from './sessions';

export function sameOriginBackend(): Backend {
  return {
    transport: createGrpcWebTransport({ baseUrl: window.location.origin }),
    sessions: createSessions((path, init) => fetch(path, init)),
  };
}
