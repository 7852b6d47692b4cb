// Formats schemas for display.

import { format } from 'jsonc-parser';
import { type SchemaDefinition, SchemaFormat } from '../../gen/meridian/v1/schemas_pb';

export function formatName(schemaFormat: SchemaFormat | undefined): string {
  if (schemaFormat === SchemaFormat.PROTOBUF) return 'Protobuf';
  return schemaFormat === SchemaFormat.JSON ? 'JSON Schema' : 'Avro';
}

/** Returns the lines of a schema, after a comment for its metadata and each reference, so that diffs show those too. */
export function schemaLines(schema: SchemaDefinition): string[] {
  const text = schema.format === SchemaFormat.PROTOBUF ? schema.text : indentJson(schema.text);
  return [
    ...schema.references.map(
      ({ name, subject, version }) => `// Reference ${name}: ${subject}, version ${version}`,
    ),
    ...(schema.metadataJson === '' ? [] : [`// Metadata: ${schema.metadataJson}`]),
    ...text.trimEnd().split(/\r?\n/),
  ];
}

/** Unlike `JSON.stringify`, keeps long numbers and the order of keys. */
function indentJson(text: string): string {
  let indented = '';
  let position = 0;
  // The library's `applyEdits` takes quadratic time.
  for (const { offset, length, content } of format(text, undefined, {
    insertSpaces: true,
    tabSize: 2,
    eol: '\n',
  })) {
    indented += text.slice(position, offset) + content;
    position = offset + length;
  }
  return indented + text.slice(position);
}
