import { useState } from 'react';
import { useRpcMutation } from '../../api/calls';
import { type Group, GroupService, type ResetGroupResponse } from '../../gen/meridian/v1/groups_pb';
import { ActionDialog } from '../../ui/action-dialog';
import { CommandLine } from '../../ui/command-line';
import { Dialog } from '../../ui/dialog';
import { FormDialog } from '../../ui/form-dialog';
import { ResultFooter } from '../../ui/result-footer';
import { FromField } from '../events/from-field';
import type { StreamRef } from '../events/subscription';
import { useTenantArgs } from '../tenants';
import { describeReset, kindOf, startOf, toAbsolutePosition, undoArgs } from './groups';
import { GROUP_START_PRESETS } from './start-presets';

interface GroupDialogProps {
  source: StreamRef;
  group: Group;
  onClose: () => void;
}

/** The result of a dry run. */
interface ResetPreview {
  /** The target position in CLI syntax. */
  to: string;
  answer: ResetGroupResponse;
}

/** Resets a group's position, after a preview and a confirmation. */
export function ResetGroupDialog({ source, group, onClose }: GroupDialogProps) {
  const { stream } = source;
  const name = group.group;
  const preview = useRpcMutation(GroupService.method.resetGroup);
  const [from, setFrom] = useState('start');
  const [plan, setPlan] = useState<ResetPreview>();
  const [isDone, setIsDone] = useState(false);
  const tenantArgs = useTenantArgs(source.tenant);
  const to = toAbsolutePosition(from, Date.now());
  const kind = kindOf(group);
  const requested = { stream: { ...source }, group: name };

  if (plan !== undefined && isDone) {
    const undo = undoArgs(stream, group, plan.answer.before);
    return (
      <Dialog key="done" title={`${name} was reset`} onClose={onClose}>
        <div className="stack">
          <p>
            The {kind === 'queue' ? 'workers' : 'members'} will resume from the new position when you start
            them.
          </p>
          {undo !== undefined && (
            <div className="stack tight">
              <p className="muted">To undo the reset, run:</p>
              <CommandLine words={[...undo, ...tenantArgs]} />
            </div>
          )}
          <ResultFooter label="Done" onClick={onClose} />
        </div>
      </Dialog>
    );
  }
  if (plan !== undefined) {
    // Use the previewed cursor, so that events published since then do not change the result.
    const { after } = plan.answer;
    const position =
      after.length > 0 ? { from: { case: 'cursor', value: after } as const } : startOf(plan.to);
    return (
      <ActionDialog
        key="sure"
        title={`Reset ${name}?`}
        verb="Reset"
        command={[kind, 'reset', stream, name, '--to', plan.to, ...tenantArgs]}
        method={GroupService.method.resetGroup}
        request={position && { ...requested, to: position }}
        onSuccess={() => setIsDone(true)}
        onClose={onClose}
      >
        {describeReset(name, plan.answer).map((text) => (
          <p key={text}>{text}</p>
        ))}
      </ActionDialog>
    );
  }
  return (
    <FormDialog
      key="where"
      title={`Reset ${name}`}
      verb="Preview reset"
      command={
        to === undefined ? undefined : [kind, 'reset', stream, name, '--to', to, '--dry-run', ...tenantArgs]
      }
      isReady={to !== undefined}
      mutation={preview}
      onSubmit={() => {
        const position = to && startOf(to);
        if (!position) return;
        preview.run({ ...requested, to: position, dryRun: true }, (response) =>
          setPlan({ to, answer: response }),
        );
      }}
      onClose={onClose}
    >
      <p>Choose a new position for the {kind}. Nothing changes until you confirm the preview.</p>
      <FromField from={from} presets={GROUP_START_PRESETS} onChange={setFrom} />
    </FormDialog>
  );
}

export function DeleteGroupDialog({
  source,
  group,
  onDeleted,
  onClose,
}: GroupDialogProps & { onDeleted: () => void }) {
  const tenantArgs = useTenantArgs(source.tenant);
  const name = group.group;
  const kind = kindOf(group);
  return (
    <ActionDialog
      title={`Delete ${name}`}
      verb="Delete"
      isDestructive
      command={[kind, 'delete', source.stream, name, ...tenantArgs]}
      confirm={name}
      method={GroupService.method.deleteGroup}
      request={{ stream: { ...source }, group: name }}
      onSuccess={onDeleted}
      onClose={onClose}
    >
      {kind === 'queue' ? (
        <p>
          The queue's settings and progress are deleted. The stream's events and the dead letters are not. If
          a worker connects later, the queue is recreated and starts at the earliest event.
        </p>
      ) : (
        <p>
          The group's committed position is deleted. The stream's events are not. If a member joins later, the
          group is recreated and starts at the earliest event.
        </p>
      )}
    </ActionDialog>
  );
}
