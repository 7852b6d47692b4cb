// Measures one client, as specified in ../README.md.

import { randomBytes } from 'node:crypto';

const VALUE_BYTES = 1024;
const [client, operation, address, stream, ...counts] = process.argv.slice(2);
const [warmup, events] = counts.map(Number);
const keys = Array.from({ length: 1024 }, (_, n) => Buffer.from(`key-${n}`));
const template = randomBytes(VALUE_BYTES);
const result = { events: 0, bytes: 0, checksum: 0, seconds: 0 };
let startedAt = 0;

function eventOf(i) {
  const value = Buffer.from(template);
  value.writeUInt16BE(0);
  value.writeUIntBE(i, 2, 6);
  return { key: keys[i % keys.length], value };
}

/** Counts an acknowledged or consumed event, and returns true after the last one. */
function count(i, bytes = VALUE_BYTES) {
  result.bytes += bytes;
  result.checksum += i;
  if (++result.events === warmup) startedAt = performance.now();
  if (result.events < warmup + events) return false;
  result.seconds = (performance.now() - startedAt) / 1000;
  return true;
}

const phases = [
  [0, warmup],
  [warmup, warmup + events],
];
const onValue = (value) => count(value.readUIntBE(2, 6), value.length);
const program = await import(client === 'kafka' ? './kafka.js' : './meridian.js');
await program[operation]({ address, stream, phases, eventOf, onAck: count, onValue });
console.log(JSON.stringify(result));
