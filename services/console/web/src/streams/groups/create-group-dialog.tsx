import { useMemo, useState } from 'react';
import { type Group, GroupService } from '../../gen/meridian/v1/groups_pb';
import { ActionDialog } from '../../ui/action-dialog';
import { ChoiceField } from '../../ui/choice-field';
import { Dialog } from '../../ui/dialog';
import { ResultFooter } from '../../ui/result-footer';
import { TextField } from '../../ui/text-field';
import { FromField } from '../events/from-field';
import type { StreamRef } from '../events/subscription';
import { FilterField, useFilterInput } from '../filters/filter-field';
import { useTenantArgs } from '../tenants';
import { SCOPES, type Scope, scopeText, startOf, toAbsolutePosition } from './groups';
import { GROUP_START_PRESETS } from './start-presets';

interface CreateGroupDialogProps {
  source: StreamRef;
  /** Receives the name of the new or existing group. */
  onCreated: (group: string) => void;
  onClose: () => void;
}

/** Creates a group before its first member joins, so that it starts at a chosen position. */
export function CreateGroupDialog({ source, onCreated, onClose }: CreateGroupDialogProps) {
  const [name, setName] = useState('');
  const [from, setFrom] = useState('start');
  const [scope, setScope] = useState<Scope>('region');
  const [existing, setExisting] = useState<Group>();
  const filterInput = useFilterInput();
  const tenantArgs = useTenantArgs(source.tenant);
  const position = useMemo(() => toAbsolutePosition(from, Date.now()), [from]);
  const start = position === undefined ? undefined : startOf(position);
  const isReady = name !== '' && position !== undefined && filterInput.isAccepted;
  if (existing !== undefined) {
    return (
      <Dialog title={`Group ${existing.group} already exists`} onClose={onClose}>
        <p>The group's position was not changed. To change it, reset the group.</p>
        <ResultFooter label="View group" onClick={() => onCreated(existing.group)} />
      </Dialog>
    );
  }
  return (
    <ActionDialog
      title="Create consumer group"
      verb="Create"
      command={
        isReady
          ? [
              'group',
              'create',
              source.stream,
              name,
              '--from',
              position,
              '--scope',
              scope,
              ...filterInput.args,
              ...tenantArgs,
            ]
          : undefined
      }
      isReady={isReady}
      method={GroupService.method.createGroup}
      request={
        start && {
          stream: { ...source },
          group: name,
          start,
          scope: SCOPES[scope],
          filter: filterInput.filter,
        }
      }
      onSuccess={({ existed, group }) =>
        existed && group !== undefined ? setExisting(group) : onCreated(name)
      }
      onClose={onClose}
    >
      <p>
        A group is created automatically when its first member joins, and starts at the earliest event. Create
        it here to start at a different position.
      </p>
      <TextField
        label="Name"
        hint="Members join the group by this name. Allowed characters: a-z A-Z 0-9 . _ -"
        hasInitialFocus
        isRequired
        value={name}
        onChange={setName}
      />
      <FromField from={from} presets={GROUP_START_PRESETS} onChange={setFrom} />
      <ChoiceField
        label="Scope"
        hint={
          scope === 'global'
            ? 'One group for all regions. Members in one region process the events, and another region takes over if that region fails.'
            : 'Each region has its own independent group, which processes all events. This creates the group in the current region.'
        }
        value={scope}
        choices={(Object.keys(SCOPES) as Scope[]).map((entry) => [entry, scopeText(SCOPES[entry])])}
        onChange={setScope}
      />
      <FilterField source={source} input={filterInput} />
    </ActionDialog>
  );
}
