import { useMemo } from 'react';
import type { SchemaDefinition } from '../../gen/meridian/v1/schemas_pb';
import { pluralise } from '../../text/format';
import { ScrollFrame } from '../../ui/scroll-frame';
import { escapeMultiline } from '../events/text';
import { type DiffBlock, diffLines } from './diff';
import { schemaLines } from './schema-text';
import styles from './schemas.module.css';

interface SchemaViewProps {
  schema: SchemaDefinition;
  /** The schema to compare with. Without it, the whole schema is shown. */
  base: SchemaDefinition | undefined;
}

/** Shows a schema, or its differences from another one. */
export function SchemaView({ schema, base }: SchemaViewProps) {
  const content = useMemo(() => {
    const lines = schemaLines(schema);
    if (base === undefined) return <span>{escapeMultiline(lines.join('\n'))}</span>;
    // biome-ignore lint/suspicious/noArrayIndexKey: blocks have no state and no other identity
    return diffLines(schemaLines(base), lines).map((block, index) => <Block key={index} block={block} />);
  }, [schema, base]);
  return (
    <ScrollFrame label={base === undefined ? 'Schema' : 'Changes'}>
      <pre className={styles.source} dir="ltr">
        {content}
      </pre>
    </ScrollFrame>
  );
}

function Block({ block: { kind, lines } }: { block: DiffBlock }) {
  const marked = (mark: string) => escapeMultiline(lines.map((line) => `${mark} ${line}`).join('\n'));
  if (kind === 'added') return <ins>{marked('+')}</ins>;
  if (kind === 'removed') return <del>{marked('-')}</del>;
  if (kind === 'unchanged') return <span>{marked(' ')}</span>;
  return <span className="muted">… {pluralise(lines.length, 'unchanged line')}</span>;
}
