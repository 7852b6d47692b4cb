import js from '@eslint/js';
import { defineConfig } from 'eslint/config';
import ts from 'typescript-eslint';

export default defineConfig(
  { ignores: ['**/dist', '**/gen'] },
  js.configs.recommended,
  { languageOptions: { globals: { Buffer: false, console: false, performance: false, process: false, URL: false } } },
  {
    files: ['**/*.ts'],
    extends: [ts.configs.strictTypeChecked],
    languageOptions: { parserOptions: { project: true, tsconfigRootDir: import.meta.dirname } },
    rules: {
      '@typescript-eslint/no-confusing-void-expression': 'off',
      '@typescript-eslint/restrict-template-expressions': ['error', { allowNumber: true }],
      '@typescript-eslint/no-floating-promises': [
        'error',
        { allowForKnownSafeCalls: [{ from: 'package', package: 'node:test', name: 'test' }] },
      ],
    },
  },
  // Byte loops index within bounds that the compiler cannot prove, and tests fail on a missing element anyway.
  { files: ['**/format/{hash,lz4}.ts', '**/test/*.ts'], rules: { '@typescript-eslint/no-non-null-assertion': 'off' } },
);
