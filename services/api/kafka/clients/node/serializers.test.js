// Tests Confluent's Avro, Protobuf and JSON Schema serializers with the schema registry and stream contracts.
// ../test.sh runs this file against a temporary cluster.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { test } from 'node:test';
import { create, createFileRegistry, createMutableRegistry, fromJson, toJson } from '@bufbuild/protobuf';
import { FileDescriptorSetSchema } from '@bufbuild/protobuf/wkt';
import confluent from '@confluentinc/schemaregistry';
import { Kafka, logLevel, Partitioners } from 'kafkajs';

const { VALUE } = confluent.SerdeType;
const plain = { skip: Boolean(process.env.MERIDIAN_API_KEY) };
const order = { item: 'tea' };

const field = { name: 'item', jsonName: 'item', number: 1, type: 'TYPE_STRING', label: 'LABEL_OPTIONAL' };
const file = {
  name: 'order.proto',
  package: 'shop',
  syntax: 'proto3',
  messageType: [{ name: 'Order', field: [field] }],
};
const Order = createFileRegistry(fromJson(FileDescriptorSetSchema, { file: [file] })).getMessage(
  'shop.Order',
);

// The Avro and JSON Schema serializers derive the schema from the object.
const formats = {
  Avro: { message: order },
  Json: { message: order },
  Protobuf: {
    message: create(Order, order),
    options: { registry: createMutableRegistry(Order) },
    toObject: (message) => toJson(Order, message),
  },
};

function registry(region) {
  return new confluent.SchemaRegistryClient({ baseURLs: process.env[`REGISTRY_${region}`].split(',') });
}

function meridian(...args) {
  execFileSync(process.env.MERIDIAN_BIN, args);
}

async function readFirst(kafka, topic) {
  const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 100 });
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  try {
    return await new Promise((resolve, reject) => {
      consumer.run({ eachMessage: async ({ message }) => resolve(message.value) }).catch(reject);
    });
  } finally {
    await consumer.disconnect();
  }
}

for (const [name, { message, options, toObject = (object) => ({ ...object }) }] of Object.entries(formats)) {
  test(`${name}: a valid event is read, and an invalid event is rejected`, {
    ...plain,
    timeout: 60_000,
  }, async (t) => {
    const topic = `node-${name}`;
    meridian('stream', 'create', topic, '--partitions', '1');
    meridian('schema', 'contract', topic, '--value-enforcement', 'payload');
    const serializer = new confluent[`${name}Serializer`](registry('US'), VALUE, {
      autoRegisterSchemas: true,
      ...options,
    });
    const value = await serializer.serialize(topic, message);

    const kafka = new Kafka({ brokers: process.env.KAFKA_US.split(','), logLevel: logLevel.NOTHING });
    const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner });
    await producer.connect();
    t.after(() => producer.disconnect());
    await assert.rejects(producer.send({ topic, messages: [{ value: value.subarray(0, -1) }] }), {
      type: 'INVALID_RECORD',
    });
    await producer.send({ topic, messages: [{ value }] });

    const deserializer = new confluent[`${name}Deserializer`](registry('EU'), VALUE, {});
    assert.deepEqual(toObject(await deserializer.deserialize(topic, await readFirst(kafka, topic))), order);
  });
}
