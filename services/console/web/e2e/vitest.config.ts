import { defineConfig } from 'vitest/config';

// The browser tests run one file at a time, because each starts a cluster that fully loads a small machine.
export default defineConfig({
  test: {
    include: ['e2e/**/*.e2e.ts'],
    fileParallelism: false,
    testTimeout: 180_000,
    hookTimeout: 240_000,
  },
});
