// What services do with Kafka, in kafkajs. ../test.sh runs it on a world of its own.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { setTimeout as pause } from 'node:timers/promises';
import { CompressionTypes, Kafka, logLevel } from 'kafkajs';

// It would say that its way of choosing partitions has changed, years ago.
process.env.KAFKAJS_NO_PARTITIONER_WARNING = '1';
const retry = { initialRetryTime: 100 };
// Which tests are for a world that asks who calls, and which for another.
const key = process.env.MERIDIAN_API_KEY;
const [plain, secure] = [{ skip: Boolean(key) }, { skip: !key }];

function connect(region, password) {
  const signsIn = password && {
    ssl: { ca: readFileSync(process.env.MERIDIAN_TLS_CA) },
    sasl: { mechanism: 'plain', username: 'whoever', password },
  };
  const brokers = process.env[`KAFKA_${region}`].split(',');
  return new Kafka({ brokers, logLevel: logLevel.NOTHING, retry, ...signsIn });
}

// Has somebody do something, and end.
async function by(client, work) {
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
  await by(producer, () => producer.send({ topic, messages, compression }));
}

async function until(what, isSo) {
  const deadline = Date.now() + 60_000;
  while (!(await isSo())) {
    assert.ok(Date.now() < deadline, `in vain: ${what}`);
    await pause(50);
  }
}

// Begins a member of a group. `handled` gets what it reads.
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

test('members share the work, and go on where others were', plain, async () => {
  const [kafka, topic, handled] = [connect('US'), 'kafkajs-members', []];
  await by(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 4 }] }));
  await publish(kafka, topic, numbered(0, 100));
  const first = await join(kafka, topic, [topic], handled);
  await until('all is read', () => handled.length >= 100);
  const second = await join(kafka, topic, [topic], handled);
  await until('they share the partitions', () => first.partitions === 2 && second.partitions === 2);
  await publish(kafka, topic, numbered(100, 200), CompressionTypes.GZIP);
  await until('all is read', () => handled.length >= 200);
  await second.stop();
  await until('the first one has all', () => first.partitions === 4);
  await first.stop();
  await publish(kafka, topic, numbered(200, 201));
  const third = await join(kafka, topic, [topic], handled);
  await until('the last one is read', () => handled.length >= 201);
  await third.stop();
  assert.deepEqual(values(handled), upTo(201));

  await by(kafka.admin(), async (admin) => {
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

test('another region is read as a topic of its own', plain, async () => {
  const [us, eu, topic, handled] = [connect('US'), connect('EU'), 'kafkajs-regions', []];
  await by(us.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 2 }] }));
  await publish(us, topic, numbered(0, 50));
  await by(eu.admin(), (admin) =>
    until('eu knows it', async () => (await admin.listTopics()).includes(`us.${topic}`)),
  );
  const reader = await join(eu, topic, [`us.${topic}`], handled);
  await until('all is read', () => handled.length >= 50);
  await reader.stop();
  assert.deepEqual(values(handled), upTo(50));
});

test('the password is an API key', secure, async () => {
  const [kafka, topic, handled] = [connect('US', key), 'kafkajs-secure', []];
  await by(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 1 }] }));
  await publish(kafka, topic, numbered(0, 10));
  const reader = await join(kafka, topic, [topic], handled);
  await until('all is read', () => handled.length >= 10);
  await reader.stop();
  assert.deepEqual(values(handled), upTo(10));
  const stranger = connect('US', 'mk_wrong').admin({ retry: { retries: 0 } });
  await assert.rejects(stranger.connect(), { name: 'KafkaJSSASLAuthenticationError' });
});
