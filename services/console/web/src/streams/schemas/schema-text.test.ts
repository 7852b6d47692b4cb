import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { SchemaDefinitionSchema, SchemaFormat } from '../../gen/meridian/v1/schemas_pb';
import { schemaLines } from './schema-text';

test('indents JSON without changing numbers or the order of keys', () => {
  const schema = create(SchemaDefinitionSchema, { text: '{"b":12345678901234567890,"1":[]}' });
  expect(schemaLines(schema)).toEqual(['{', '  "b": 12345678901234567890,', '  "1": []', '}']);
});

test('lists references before the unchanged Protobuf source', () => {
  const schema = create(SchemaDefinitionSchema, {
    format: SchemaFormat.PROTOBUF,
    text: 'import "a.proto";\r\nmessage B {}\n',
    references: [{ name: 'a.proto', subject: 'a', version: 2 }],
  });
  expect(schemaLines(schema)).toEqual([
    '// Reference a.proto: a, version 2',
    'import "a.proto";',
    'message B {}',
  ]);
});
