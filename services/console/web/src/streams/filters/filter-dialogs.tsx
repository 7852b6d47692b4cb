// The dialogs that preview a filter on a stream, and that change the filter of a group or queue.

import { type Group, GroupService } from '../../gen/meridian/v1/groups_pb';
import { ActionDialog } from '../../ui/action-dialog';
import { CommandLine } from '../../ui/command-line';
import { Dialog } from '../../ui/dialog';
import { ResultFooter } from '../../ui/result-footer';
import type { StreamRef } from '../events/subscription';
import { escapeInvisible } from '../events/text';
import { kindOf } from '../groups/groups';
import { useTenantArgs } from '../tenants';
import { FilterField, useFilterInput } from './filter-field';

interface FilterDialogProps {
  source: StreamRef;
  onClose: () => void;
}

export function PreviewFilterDialog({ source, onClose }: FilterDialogProps) {
  const input = useFilterInput();
  const tenantArgs = useTenantArgs(source.tenant);
  return (
    <Dialog title="Preview a filter" wide onClose={onClose}>
      <form className="stack">
        <p>A subscription, consumer group or work queue with a filter receives only the events that match.</p>
        <FilterField source={source} input={input} />
        {input.filter !== '' && input.isAccepted && (
          <CommandLine words={['consume', source.stream, ...input.args, ...tenantArgs]} />
        )}
        <ResultFooter label="Done" hasInitialFocus={false} onClick={onClose} />
      </form>
    </Dialog>
  );
}

export function GroupFilterDialog({ source, group, onClose }: FilterDialogProps & { group: Group }) {
  const input = useFilterInput(group.filter);
  const tenantArgs = useTenantArgs(source.tenant);
  const { filter } = input;
  const isReady = input.isAccepted && filter !== group.filter;
  const args = filter === '' ? ['--remove-filter'] : input.args;
  const command = [kindOf(group), 'update', source.stream, group.group, ...args];
  return (
    <ActionDialog
      title={`Filter for ${escapeInvisible(group.group)}`}
      verb="Save"
      wide
      command={isReady ? [...command, ...tenantArgs] : undefined}
      isReady={isReady}
      method={GroupService.method.updateGroup}
      request={{ stream: { ...source }, group: group.group, filter }}
      onClose={onClose}
    >
      <p>
        {group.queue === undefined
          ? 'The new filter applies from the committed offsets. Stop the members of the group first.'
          : 'The new filter applies to the events that no worker has received yet.'}{' '}
        Events that the old filter skipped are not delivered.
      </p>
      <FilterField source={source} input={input} />
    </ActionDialog>
  );
}
