import { useState } from 'react';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { wholeNumberError } from '../text/format';
import { ActionDialog } from '../ui/action-dialog';
import { TextField } from '../ui/text-field';

/** Spreads new streams over more shards. */
export default function AddShardsDialog({ onClose }: { onClose: () => void }) {
  const [text, setText] = useState('');
  const shards = Number(text);
  const isValid = wholeNumberError(text) === undefined;
  return (
    <ActionDialog
      title="Add shards"
      verb="Add shards"
      command={isValid ? ['shard', 'grow', String(shards)] : undefined}
      isReady={isValid}
      method={TopologyService.method.setShardCount}
      request={{ shards }}
      onClose={onClose}
    >
      <p>
        More shards let more nodes and cores share a region’s writes. Only streams that are created from now
        on use them. If you also plan to add nodes, add the nodes first.
      </p>
      <TextField
        label="Shards for new streams"
        hint="The total in each region. It can never be decreased."
        error={text === '' ? undefined : wholeNumberError(text)}
        inputMode="numeric"
        hasInitialFocus
        value={text}
        onChange={(to) => setText(to.trim())}
      />
    </ActionDialog>
  );
}
