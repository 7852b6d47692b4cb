import react from '@vitejs/plugin-react';
import { defineConfig } from 'vitest/config';
import { manual } from './build/manual/site.ts';
import { reasons } from './build/reasons.ts';

// The admin listener of a node, for `npm run dev`.
const node = process.env.MERIDIAN_ADMIN ?? 'http://127.0.0.1:7601';

export default defineConfig({
  plugins: [react(), reasons(), manual()],
  build: {
    // The first that know light-dark().
    target: ['chrome123', 'edge123', 'firefox120', 'safari17.5'],
    // The node's Content-Security-Policy lets no data: in.
    assetsInlineLimit: 0,
    // A separate chunk keeps the main one below Vite's size warning.
    rolldownOptions: {
      output: {
        codeSplitting: { groups: [{ name: 'react', test: /node_modules\/(react|react-dom|scheduler)\// }] },
      },
    },
    // Of the libraries in it.
    license: { fileName: 'licences.txt' },
  },
  server: {
    host: '127.0.0.1',
    proxy: { '/session': node, '/meridian.v1.': node, '/docs': node },
  },
  test: { include: ['src/**/*.test.ts', 'src/**/*.test.tsx', 'build/**/*.test.ts'] },
});
