// Tests common Kafka usage with kafkajs. ../test.sh runs this file against a temporary cluster.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { CompressionTypes, Kafka, logLevel } from 'kafkajs';

// Silence the warning that kafkajs has changed its default partitioner.
process.env.KAFKAJS_NO_PARTITIONER_WARNING = '1';
const retry = { initialRetryTime: 100 };
// Each test runs either with or without authentication, depending on whether an API key is set.
const key = process.env.MERIDIAN_API_KEY;
const [plain, secure] = [{ skip: Boolean(key) }, { skip: !key }];

function connect(region, password) {
  const auth = password && {
    ssl: { ca: readFileSync(process.env.MERIDIAN_TLS_CA) },
    sasl: { mechanism: 'plain', username: 'whoever', password },
  };
  const brokers = process.env[`KAFKA_${region}`].split(',');
  return new Kafka({ brokers, logLevel: logLevel.NOTHING, retry, ...auth });
}

// Connects a client, runs `work` with it, and disconnects it.
async function withClient(client, work) {
  await client.connect();
  try {
    return await work(client);
  } finally {
    await client.disconnect();
  }
}

function numbered(from, to) {
  return Array.from({ length: to - from }, (_, n) => ({ key: `key-${n % 10}`, value: `${from + n}` }));
}

async function publish(kafka, topic, messages, compression) {
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1, retry });
  await withClient(producer, () => producer.send({ topic, messages, compression }));
}

async function waitUntil(description, condition) {
  const deadline = Date.now() + 60_000;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `in vain: ${description}`);
    await sleep(50);
  }
}

// Starts a group member that appends the messages that it reads to `handled`.
async function join(kafka, groupId, topics, handled) {
  const consumer = kafka.consumer({ groupId, heartbeatInterval: 200, maxWaitTimeInMs: 100, retry });
  const member = { partitions: 0, stop: () => consumer.disconnect() };
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => {
    member.partitions = Object.values(payload.memberAssignment).flat().length;
  });
  await consumer.connect();
  await consumer.subscribe({ topics, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ topic, partition, message }) => {
      handled.push({ topic, partition, ...message });
    },
  });
  return member;
}

function values(handled) {
  return handled.map(({ value }) => Number(value)).sort((a, b) => a - b);
}

function upTo(count) {
  return Array.from({ length: count }, (_, n) => n);
}

test('members share partitions and resume from committed offsets', plain, async () => {
  const [kafka, topic, handled] = [connect('US'), 'kafkajs-members', []];
  await withClient(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 4 }] }));
  await publish(kafka, topic, numbered(0, 100));
  const first = await join(kafka, topic, [topic], handled);
  await waitUntil('all is read', () => handled.length >= 100);
  const second = await join(kafka, topic, [topic], handled);
  await waitUntil('they share the partitions', () => first.partitions === 2 && second.partitions === 2);
  await publish(kafka, topic, numbered(100, 200), CompressionTypes.GZIP);
  await waitUntil('all is read', () => handled.length >= 200);
  await second.stop();
  await waitUntil('the first one has all', () => first.partitions === 4);
  await first.stop();
  await publish(kafka, topic, numbered(200, 201));
  const third = await join(kafka, topic, [topic], handled);
  await waitUntil('the last one is read', () => handled.length >= 201);
  await third.stop();
  assert.deepEqual(values(handled), upTo(201));

  await withClient(kafka.admin(), async (admin) => {
    const [group] = (await admin.describeGroups([topic])).groups;
    assert.equal(group.state, 'Empty');
    const ends = await admin.fetchTopicOffsets(topic);
    const [committed] = await admin.fetchOffsets({ groupId: topic, topics: [topic] });
    for (const { partition, offset } of committed.partitions) {
      assert.equal(offset, ends.find((end) => end.partition === partition).offset);
    }
    await admin.deleteGroups([topic]);
    await admin.deleteTopics({ topics: [topic] });
    assert.ok(!(await admin.listTopics()).includes(topic));
  });
});

test('another region is read as a separate topic', plain, async () => {
  const [us, eu, topic, handled] = [connect('US'), connect('EU'), 'kafkajs-regions', []];
  await withClient(us.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 2 }] }));
  await publish(us, topic, numbered(0, 50));
  await withClient(eu.admin(), (admin) =>
    waitUntil('eu knows it', async () => (await admin.listTopics()).includes(`us.${topic}`)),
  );
  const reader = await join(eu, topic, [`us.${topic}`], handled);
  await waitUntil('all is read', () => handled.length >= 50);
  await reader.stop();
  assert.deepEqual(values(handled), upTo(50));
});

test('the password is an API key', secure, async () => {
  const [kafka, topic, handled] = [connect('US', key), 'kafkajs-secure', []];
  await withClient(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 1 }] }));
  await publish(kafka, topic, numbered(0, 10));
  const reader = await join(kafka, topic, [topic], handled);
  await waitUntil('all is read', () => handled.length >= 10);
  await reader.stop();
  assert.deepEqual(values(handled), upTo(10));
  const unauthorized = connect('US', 'mk_wrong').admin({ retry: { retries: 0 } });
  await assert.rejects(unauthorized.connect(), { name: 'KafkaJSSASLAuthenticationError' });
});
