import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from '@bufbuild/protobuf';
import { type CallOptions, useRpcMutation } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import { FormDialog, type FormDialogProps } from './form-dialog';

interface ActionDialogProps<I extends DescMessage, O extends DescMessage>
  extends Omit<FormDialogProps, 'mutation' | 'dryRun' | 'onSubmit'> {
  method: DescMethodUnary<I, O>;
  /** The request that submitting the form sends. `undefined` while the form is incomplete. */
  request: NoInfer<MessageInitShape<I>> | undefined;
  callOptions?: Omit<CallOptions, 'signal'>;
  /** Receives the response. By default, the dialog closes. */
  onSuccess?: (response: MessageShape<O>) => void;
}

/** A form dialog that checks and sends one RPC. Use `FormDialog` directly to control the call yourself. */
export function ActionDialog<I extends DescMessage, O extends DescMessage>(props: ActionDialogProps<I, O>) {
  const { method, request, callOptions, onSuccess, ...form } = props;
  const mutation = useRpcMutation(method, callOptions);
  const isReady = request !== undefined && form.isReady !== false;
  const proposals = request !== undefined && isReady ? [propose<I, O>(method, request)] : [];
  const dryRun = useDryRun(proposals, callOptions?.node);
  const submit = () => request !== undefined && mutation.run(request, onSuccess ?? form.onClose);
  return <FormDialog {...form} isReady={isReady} dryRun={dryRun} mutation={mutation} onSubmit={submit} />;
}
