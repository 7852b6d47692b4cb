import { OptionDefaults } from 'typedoc';

export default {
  entryPoints: ['src/index.ts', 'src/testing/index.ts'],
  excludeInternal: true,
  excludeExternals: true,
  disableSources: true,
  skipErrorChecking: true,
  validation: { notExported: false },
  blockTags: [...OptionDefaults.blockTags, '@generated'],
  excludeTags: [...OptionDefaults.excludeTags, '@generated'],
};
