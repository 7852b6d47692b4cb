// Hooks that decode the Avro, Protobuf and JSON Schema payloads of displayed events.

import { useEffect, useMemo, useState } from 'react';
import { useBackend } from '../../api/backend';
import { call } from '../../api/calls';
import { toApiError } from '../../api/errors';
import { SchemaFormat, SchemaService } from '../../gen/meridian/v1/schemas_pb';
import type { EventPart } from '../schemas/contract';
import type { EventContent } from './item';
import { type Decoded, encodedPayload, PayloadDecoder } from './payload-decoder';
import type { StreamRef } from './subscription';

export function usePayloadDecoder({ tenant, stream }: StreamRef): PayloadDecoder {
  const { transport } = useBackend();
  return useMemo(
    () =>
      new PayloadDecoder(async (payloads) => {
        try {
          const request = { stream: { tenant, stream }, payloads };
          return (await call(transport, SchemaService.method.decodePayloads, request)).payloads;
        } catch (failure) {
          const error = toApiError(failure).message;
          return payloads.map(() => ({ schemaId: 0, format: SchemaFormat.UNSPECIFIED, json: '', error }));
        }
      }),
    [transport, tenant, stream],
  );
}

/** Returns `undefined` while the payload is being decoded, or if it carries no schema ID. */
export function useDecoded(
  decoder: PayloadDecoder,
  event: EventContent,
  part: EventPart,
): Decoded | undefined {
  const [result, setResult] = useState<{ event: EventContent; decoded: Decoded }>();
  useEffect(() => {
    const payload = encodedPayload(event, part);
    return payload && decoder.decode(payload, (decoded) => setResult({ event, decoded }));
  }, [decoder, event, part]);
  return result?.event === event ? result.decoded : undefined;
}
