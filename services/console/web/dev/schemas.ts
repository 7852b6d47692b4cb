// Fake schemas, contracts and clients. All streams share them.

import { create } from '@bufbuild/protobuf';
import type { ServiceImpl } from '@connectrpc/connect';
import {
  SchemaCompatibility,
  SchemaFormat,
  type SchemaService,
  StreamContractSchema,
} from '../src/gen/meridian/v1/schemas_pb';

const FIELDS = [
  { name: 'id', type: 'long' },
  { name: 'note', type: ['null', 'string'], default: null },
];
const VERSIONS = FIELDS.map((_, index) => ({
  version: index + 1,
  id: index + 1,
  registeredAtMs: BigInt(Date.now()),
  schema: {
    format: SchemaFormat.AVRO,
    text: JSON.stringify({ type: 'record', name: 'Order', fields: FIELDS.slice(0, index + 1) }),
  },
}));

let contract = create(StreamContractSchema, { owner: 'checkout team', description: 'Paid orders.' });

export const schemaCalls: Partial<ServiceImpl<typeof SchemaService>> = {
  getStreamContract: () => ({ contract }),
  putStreamContract: (request) => {
    contract = request.contract ?? contract;
    return { contract };
  },
  listStreamClients: () => ({
    clients: [true, false].map((publishes) => ({
      publishes,
      principal: publishes ? 'service:checkout' : 'service:shipping',
      protocol: 'kafka',
      clientId: 'rdkafka',
      region: 'us',
      lastSeenMs: BigInt(Date.now()),
    })),
  }),
  listSchemaVersions: ({ subject }) => ({ versions: subject.endsWith('-key') ? [] : VERSIONS }),
  getSchemaVersion: ({ version }) => ({ version: VERSIONS[version - 1] }),
  getSchemaSettings: () => ({ effective: { compatibility: SchemaCompatibility.BACKWARD } }),
};
