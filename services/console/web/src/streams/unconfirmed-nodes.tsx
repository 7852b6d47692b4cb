import { formatList } from '../cluster/node-names';
import { useNodeNames } from '../cluster/use-node-names';
import type { UnheardNode } from '../gen/meridian/v1/streams_pb';
import { Icon } from '../ui/icon';

interface UnconfirmedNodesProps {
  nodes: readonly UnheardNode[];
  /** A sentence about what can happen until the nodes confirm. */
  consequence: string;
}

/** Lists the nodes that did not confirm a change in time. Renders nothing if all did. */
export function UnconfirmedNodes({ nodes, consequence }: UnconfirmedNodesProps) {
  const nameOf = useNodeNames();
  if (nodes.length === 0) return null;
  return (
    <div className="notice">
      <Icon name="busy" />
      <p>
        This change is not yet confirmed by{' '}
        {formatList(nodes.map(({ id, region }) => `${nameOf(id)} in ${region}`))}. {consequence}
      </p>
    </div>
  );
}
