// Counts events by their offsets, as `Offset::count_since` does on the server.

const ERA_LENGTH = 10_000_000_000_000n;

/** Returns the number of offsets in [first, next), without the jumps between eras. */
export function countBetween(first: bigint, next: bigint): bigint {
  if (next <= first) return 0n;
  const count = (next % ERA_LENGTH) - (first % ERA_LENGTH);
  // If `first` is among the offsets that a restore lost, the exact count is unknown.
  return count < 0n ? 1n : count;
}
