// Asks the server what a change would do. An answer is never reused for another request or another dialog.

import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type MessageInitShape,
  toBinary,
} from '@bufbuild/protobuf';
import type { Transport } from '@connectrpc/connect';
import { useMutation, useQuery, useQueryClient } from '@tanstack/react-query';
import { type Consequence, Consequence_Kind, DryRunService } from '../gen/meridian/v1/dry_run_pb';
import { useBackend } from './backend';
import { type CallOptions, call } from './calls';
import { type ApiError, fromErrorMessage, needsLogin, toApiError } from './errors';
import { useSession } from './session';

const DEBOUNCE_MS = 250;
const RETRY_INTERVAL_MS = 2000;

interface Proposal {
  method: string;
  request: unknown;
  /** Throws if a number does not fit its field, so it must not run during rendering. */
  encode: () => Uint8Array;
}

export function propose<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  request: NoInfer<MessageInitShape<I>>,
): Proposal {
  return {
    method: `/${method.parent.typeName}/${method.name}`,
    request,
    encode: () => toBinary(method.input, create(method.input, request)),
  };
}

export interface DryRunAnswer {
  /** An unchecked change may still succeed, so it must not be blocked. */
  outcome: 'accepted' | 'refused' | 'unchecked';
  /** Why the change is refused or unchecked. */
  error?: ApiError;
  consequences: readonly Consequence[];
}

/** Checks a list of dependent changes. Throws only if the session has ended. */
export async function validateChanges(
  transport: Transport,
  proposals: readonly Proposal[],
  options: CallOptions = {},
): Promise<DryRunAnswer> {
  try {
    const changes = proposals.map(({ method, encode }) => ({ method, request: encode() }));
    const { results } = await call(transport, DryRunService.method.validateChanges, { changes }, options);
    const consequences = results.flatMap((result) => result.consequences);
    const failed = results.find(({ refusal }) => refusal !== undefined);
    if (failed?.refusal === undefined) return { outcome: 'accepted', consequences };
    const error = fromErrorMessage(failed.refusal);
    return failed.inconclusive
      ? { outcome: 'unchecked', error, consequences }
      : { outcome: 'refused', error, consequences: [] };
  } catch (error) {
    if (needsLogin(error)) throw error;
    return { outcome: 'unchecked', error: toApiError(error), consequences: [] };
  }
}

export function hasConsequence(answer: DryRunAnswer | undefined, kind: Consequence_Kind): boolean {
  return answer?.consequences.some((consequence) => consequence.kind === kind) ?? false;
}

/** Widening residency is confirmed like a deletion. */
export function needsTypedConfirmation(answer: DryRunAnswer | undefined): boolean {
  return [Consequence_Kind.DATA_ERASED, Consequence_Kind.DATA_LEAVES_REGION].some((kind) =>
    hasConsequence(answer, kind),
  );
}

/** Whether a user who confirmed `shown` has seen everything in `latest`. */
export function isStillConfirmed(shown: DryRunAnswer, latest: DryRunAnswer): boolean {
  const seen = new Set(shown.consequences.map(({ message }) => message));
  return latest.outcome === 'accepted' && latest.consequences.every(({ message }) => seen.has(message));
}

export interface DryRun {
  /** The answer for the current changes, once it has arrived. */
  answer: DryRunAnswer | undefined;
  isChecking: boolean;
  /** Whether `submit` stopped because of this answer. */
  isRevised: boolean;
  canSubmit: boolean;
  /** Repeats a successful check, and calls `send` unless the answer has news or the component has unmounted. */
  submit: (send: () => void) => void;
}

/** Checks a form's changes on `node`. Pass no changes while the form is incomplete. */
export function useDryRun(proposals: readonly Proposal[], node?: number): DryRun {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  const cache = useQueryClient();
  const requests = JSON.stringify(proposals, (_, value) =>
    typeof value === 'bigint' ? String(value) : value,
  );
  const queryKey = ['dry-run', requests, node ?? null];
  const { data: answer } = useQuery<DryRunAnswer>({
    queryKey,
    queryFn: async ({ signal }) => {
      await new Promise((resolve) => setTimeout(resolve, DEBOUNCE_MS));
      signal.throwIfAborted();
      return validateChanges(transport, proposals, { node, signal });
    },
    enabled: proposals.length > 0 && isAuthenticated,
    gcTime: 0,
    // Consequences must not change unnoticed while the user decides. A refusal can end, as when a drain finishes.
    refetchInterval: ({ state }) => (state.data?.outcome === 'accepted' ? false : RETRY_INTERVAL_MS),
  });
  const recheck = useMutation<DryRunAnswer, Error, readonly Proposal[]>({
    mutationFn: (confirmed) => validateChanges(transport, confirmed, { node }),
  });
  return {
    answer,
    isChecking: (proposals.length > 0 && answer === undefined) || recheck.isPending,
    isRevised: answer !== undefined && answer === recheck.data,
    canSubmit: answer !== undefined && answer.outcome !== 'refused' && !recheck.isPending,
    submit: (send) => {
      if (answer?.outcome === 'unchecked') send();
      if (answer?.outcome !== 'accepted') return;
      recheck.mutate(proposals, {
        onSuccess: (latest) => {
          if (isStillConfirmed(answer, latest)) send();
          else cache.setQueryData<DryRunAnswer>(queryKey, latest);
        },
      });
    },
  };
}
