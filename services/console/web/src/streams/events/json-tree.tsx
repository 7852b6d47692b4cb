import type { Node } from 'jsonc-parser';
import { type ReactNode, useState } from 'react';
import { pluralise } from '../../text/format';
import styles from './events.module.css';
import { childrenOf, type Json, type JsonChild, sourceText } from './json';
import { escapeInvisible } from './text';

/** The number of children shown before the user asks for more. */
const INITIAL_CHILDREN = 100;
const INITIAL_OPEN_DEPTH = 2;

/** A collapsible, keyboard-accessible JSON tree. */
export function JsonTree({ json }: { json: Json }) {
  return (
    <div className={styles.tree}>
      <Branch json={json} node={json.root} name="" depth={0} />
    </div>
  );
}

interface BranchProps {
  json: Json;
  node: Node;
  name: ReactNode;
  depth: number;
}

function Branch({ json, node, name, depth }: BranchProps) {
  const [isOpen, setIsOpen] = useState(depth < INITIAL_OPEN_DEPTH);
  const [max, setMost] = useState(INITIAL_CHILDREN);
  const size = node.children?.length ?? 0;
  if ((node.type !== 'object' && node.type !== 'array') || size === 0) {
    return (
      <div className={styles.leaf}>
        {name}
        <bdi dir="ltr" className={node.type === 'string' ? styles.string : styles.value}>
          {escapeInvisible(sourceText(json, node))}
        </bdi>
      </div>
    );
  }
  const parts = isOpen ? childrenOf(node) : [];
  const what = node.type === 'object' ? `{ ${pluralise(size, 'field')} }` : `[ ${pluralise(size, 'value')} ]`;
  return (
    <details open={isOpen} onToggle={(event) => setIsOpen(event.currentTarget.open)}>
      <summary>
        {name}
        <span className="muted">{what}</span>
      </summary>
      {parts.slice(0, max).map((part, index) => (
        // Property names can repeat, so use the offset as the key.
        <Branch
          key={part.node.offset}
          json={json}
          node={part.node}
          name={<Name part={part} at={index} />}
          depth={depth + 1}
        />
      ))}
      {parts.length > max && (
        <button type="button" className="small" onClick={() => setMost(max * 10)}>
          {pluralise(parts.length - max, 'more', 'more')}…
        </button>
      )}
    </details>
  );
}

function Name({ part: { name }, at }: { part: JsonChild; at: number }) {
  return (
    <>
      <bdi dir="ltr" className={styles.name}>
        {name === undefined ? at : escapeInvisible(name)}
      </bdi>
      {': '}
    </>
  );
}
