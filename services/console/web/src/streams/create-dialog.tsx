import { useNavigate } from '@tanstack/react-router';
import { useState } from 'react';
import { type CreateStreamResponse, StreamService } from '../gen/meridian/v1/streams_pb';
import { wholeNumberError } from '../text/format';
import { ActionDialog } from '../ui/action-dialog';
import { Dialog } from '../ui/dialog';
import { ResultFooter } from '../ui/result-footer';
import { TextField } from '../ui/text-field';
import { areCompactionTimesValid } from './compaction';
import { CompactionFields } from './compaction-fields';
import { homeArgs, kindOf, NO_HOME } from './home';
import { HomeFields } from './home-fields';
import { LabelsField } from './labels-field';
import { minRegionsError, parseMinRegions } from './min-regions';
import { MinRegionsField } from './min-regions-field';
import { PartitionsField } from './partitions-field';
import { DEFAULT_PLACEMENT, placementArgs } from './placement';
import { PlacementFields } from './placement-fields';
import { ageError, parseRetention, sizeError } from './retention';
import { RetentionFields } from './retention-fields';
import { createArgs, parseLabels } from './settings';
import { useTenantArgs } from './tenants';
import { isLocalRetentionValid } from './tiering';
import { TieringFields } from './tiering-fields';
import { UnconfirmedNodes } from './unconfirmed-nodes';

/** How long the node may wait for other nodes to confirm a change. */
export const PROPAGATION_TIMEOUT_MS = 5000n;

interface CreateDialogProps {
  tenant: string;
  /** The initial name. A search that found nothing is often the name to create. */
  initial: string | undefined;
  onClose: () => void;
}

export function CreateDialog({ tenant, initial = '', onClose }: CreateDialogProps) {
  const navigate = useNavigate();
  const [name, setName] = useState(initial);
  const [partitions, setPartitions] = useState('4');
  const [labels, setLabels] = useState('');
  const [age, setAge] = useState('');
  const [size, setSize] = useState('');
  const [regions, setRegions] = useState('');
  const [placement, setPlacement] = useState(DEFAULT_PLACEMENT);
  const placementOptions = placementArgs(DEFAULT_PLACEMENT, placement);
  const [home, setHome] = useState(NO_HOME);
  const hasHome = kindOf(home) !== 'ordinary';
  const [created, setCreated] = useState<CreateStreamResponse>();
  const tenantArgs = useTenantArgs(tenant);
  const parsedLabels = parseLabels(labels);
  const isReady =
    name !== '' &&
    wholeNumberError(partitions) === undefined &&
    ageError(age) === undefined &&
    sizeError(size) === undefined &&
    minRegionsError(regions) === undefined &&
    typeof parsedLabels !== 'string' &&
    isLocalRetentionValid(parsedLabels) &&
    areCompactionTimesValid(parsedLabels);
  const guarantees = { ...parseRetention(age, size), minRegions: parseMinRegions(regions) };
  const settings = isReady
    ? {
        partitions: Number(partitions),
        labels: { ...parsedLabels },
        ...guarantees,
        ...(hasHome && { home }),
        ...(placementOptions.length > 0 && {
          regions: { names: [...placement.regions] },
          priority: placement.priority,
        }),
      }
    : undefined;
  const show = () => void navigate({ to: '/streams/$tenant/$stream', params: { tenant, stream: name } });

  if (created !== undefined) {
    return (
      <Dialog
        title={created.created ? `Stream ${name} created` : `Stream ${name} already exists`}
        onClose={onClose}
      >
        <div className="stack">
          {!created.created && (
            <p>
              The existing stream has the same settings{hasHome && ', but its home may differ'}. Nothing was
              changed.
            </p>
          )}
          <UnconfirmedNodes
            nodes={created.unheard}
            consequence="A node accepts events for the stream once it has applied the change."
          />
          <ResultFooter label="View stream" onClick={show} />
        </div>
      </Dialog>
    );
  }
  return (
    <ActionDialog
      title="Create stream"
      verb="Create"
      command={
        isReady
          ? [
              ...createArgs(name, partitions, parsedLabels, guarantees),
              ...placementOptions,
              ...homeArgs(home),
              ...tenantArgs,
            ]
          : undefined
      }
      objectName={name}
      method={StreamService.method.createStream}
      request={settings && { stream: { tenant, stream: name }, settings, timeoutMs: PROPAGATION_TIMEOUT_MS }}
      onSuccess={(response) =>
        response.created && response.unheard.length === 0 ? show() : setCreated(response)
      }
      onClose={onClose}
    >
      <TextField
        label="Name"
        hint={`The stream is created in tenant ${tenant}. Allowed characters: a-z A-Z 0-9 . _ -`}
        hasInitialFocus
        isRequired
        value={name}
        onChange={setName}
      />
      <PartitionsField value={partitions} onChange={setPartitions} />
      <RetentionFields age={age} onAge={setAge} size={size} onSize={setSize} />
      <TieringFields value={labels} onChange={setLabels} />
      <MinRegionsField value={regions} onChange={setRegions} />
      <PlacementFields value={placement} onChange={setPlacement} />
      <HomeFields value={home} onChange={setHome} />
      <CompactionFields value={labels} onChange={setLabels} />
      <LabelsField value={labels} onChange={setLabels} />
    </ActionDialog>
  );
}
