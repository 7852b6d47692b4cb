import { type QueryResult, useRpcQuery } from '../../api/calls';
import { type GetStreamContractResponse, SchemaService } from '../../gen/meridian/v1/schemas_pb';
import type { StreamRef } from '../events/subscription';

export function useContract({ tenant, stream }: StreamRef): QueryResult<GetStreamContractResponse> {
  return useRpcQuery(
    SchemaService.method.getStreamContract,
    { stream: { tenant, stream } },
    { refetchIntervalMs: 10_000 },
  );
}
