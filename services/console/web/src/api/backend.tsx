// The React context for the API transport and sessions, so that tests can supply their own.

import type { DescService } from '@bufbuild/protobuf';
import { type Client, createClient, type Transport } from '@connectrpc/connect';
import { createContext, use, useMemo } from 'react';
import type { Sessions } from './sessions';

export interface Backend {
  /** The transport for RPCs to the public services. */
  transport: Transport;
  /** Login, logout and the current session. */
  sessions: Sessions;
}

const BackendContext = createContext<Backend | undefined>(undefined);

export const BackendProvider = BackendContext.Provider;

export function useBackend(): Backend {
  const backend = use(BackendContext);
  if (backend === undefined) throw new Error('useBackend must be called inside a BackendProvider');
  return backend;
}

/** Returns a client for streaming RPCs. For unary RPCs, use `useRpcQuery` or `useRpcMutation`. */
export function useClient<Service extends DescService>(service: Service): Client<Service> {
  const { transport } = useBackend();
  return useMemo(() => createClient(service, transport), [service, transport]);
}
