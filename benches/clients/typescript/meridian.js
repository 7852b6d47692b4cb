// Publishes and consumes with the Meridian client.

import { connect } from '../../../services/sdk/typescript/dist/esm/src/index.js';

export async function publish({ address, stream, phases, eventOf, onAck }) {
  const client = await connect({ endpoints: address });
  // The same amount of unacknowledged data as in kafka.js.
  const publisher = await client.publisher(stream, { compression: 'none', memoryBytes: 8 << 20 });
  for (const [first, end] of phases) {
    for (let i = first; i < end; i++) {
      await publisher.ready();
      // A failure is an unhandled rejection of the chained promise, which ends the program.
      publisher.publish(eventOf(i)).then(() => onAck(i));
    }
    await publisher.flush();
  }
  await client.close();
}

export async function consume({ address, stream, onValue }) {
  const client = await connect({ endpoints: address });
  for await (const event of client.consumer(stream)) if (onValue(event.value)) break;
  await client.close();
}
