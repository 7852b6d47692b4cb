// Provides the query cache, which holds responses while a component uses them.

import { MutationCache, QueryCache, QueryClient, QueryClientProvider } from '@tanstack/react-query';
import { type ReactNode, useState } from 'react';
import { needsLogin } from '../api/errors';
import { SESSION_KEY } from '../api/session';

export function CacheProvider({ children }: { children: ReactNode }) {
  const [cache] = useState(newCache);
  return <QueryClientProvider client={cache}>{children}</QueryClientProvider>;
}

export function newCache(): QueryClient {
  // Reload the session: the shell shows the login dialog once /session confirms that it has ended.
  const onError = (error: Error) => {
    if (needsLogin(error)) void cache.invalidateQueries({ queryKey: SESSION_KEY });
  };
  const cache: QueryClient = new QueryClient({
    queryCache: new QueryCache({ onError }),
    mutationCache: new MutationCache({ onError }),
    defaultOptions: {
      // A local node is reachable while the browser is offline, and protobuf messages are not plain objects.
      queries: { retry: false, networkMode: 'always', structuralSharing: false, refetchOnWindowFocus: false },
      mutations: { retry: false, networkMode: 'always' },
    },
  });
  return cache;
}
