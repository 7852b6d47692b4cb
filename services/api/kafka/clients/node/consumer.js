// A kafkajs group consumer with default settings. ../python/applications.py describes its arguments and output.

import { Kafka } from 'kafkajs';

const [mode, bootstrap, topic, groupId] = process.argv.slice(2);
const consumer = new Kafka({ brokers: [bootstrap] }).consumer({ groupId });
await consumer.connect();
await consumer.subscribe({ topics: [topic], fromBeginning: mode === 'committed' });
await consumer.run({
  eachMessage: async ({ partition, message }) => {
    process.stdout.write(`event ${partition} ${message.offset} ${message.key} ${message.value}\n`);
  },
});
