import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import { useRpcQuery } from './calls';
import { useSession } from './session';

/**
 * Returns the `--endpoint` arguments for the node that served the page. Returns none if the node uses
 * authentication or TLS, because the CLI then needs a context with the key and the CA.
 */
export function useEndpointArgs(): string[] {
  const { session } = useSession();
  const { data } = useRpcQuery(
    ClusterService.method.getTopology,
    {},
    { refetchIntervalMs: 30_000, enabled: session?.login === 'none' },
  );
  const endpoint = data?.nodes.find(({ id }) => id === data.node)?.endpoint;
  return session?.login === 'none' && endpoint?.startsWith('http://') ? ['--endpoint', endpoint] : [];
}
