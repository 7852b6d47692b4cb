// Publishes and consumes with kafkajs.

import { randomUUID } from 'node:crypto';
import kafkajs from 'kafkajs';

const [CONCURRENT_SENDS, EVENTS_PER_SEND] = [4, 2048];

const clientOf = (address) => new kafkajs.Kafka({ brokers: [address], logLevel: kafkajs.logLevel.NOTHING });

export async function publish({ address, stream, phases, eventOf, onAck }) {
  const createPartitioner = kafkajs.Partitioners.DefaultPartitioner;
  const producer = clientOf(address).producer({ idempotent: true, createPartitioner });
  await producer.connect();
  for (const [first, end] of phases) {
    let next = first;
    const sendLoop = async () => {
      while (next < end) {
        const [start, length] = [next, Math.min(EVENTS_PER_SEND, end - next)];
        next += length;
        await producer.send({
          topic: stream,
          acks: -1,
          messages: Array.from({ length }, (_, i) => eventOf(start + i)),
        });
        for (let i = 0; i < length; i++) onAck(start + i);
      }
    };
    await Promise.all(Array.from({ length: CONCURRENT_SENDS }, sendLoop));
  }
  await producer.disconnect();
}

export async function consume({ address, stream, onValue }) {
  const consumer = clientOf(address).consumer({ groupId: `bench-${randomUUID()}` });
  await consumer.connect();
  await consumer.subscribe({ topics: [stream], fromBeginning: true });
  await new Promise((resolve, reject) => {
    let isDone = false;
    const eachBatch = async ({ batch }) => {
      isDone ||= batch.messages.some((message) => onValue(message.value));
      if (isDone) resolve();
    };
    consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error));
    consumer.run({ autoCommit: false, eachBatch }).catch(reject);
  });
  await consumer.disconnect();
}
