import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from '@bufbuild/protobuf';
import { type CallOptions, useRpcMutation } from '../api/calls';
import { FormDialog, type FormDialogProps } from './form-dialog';

interface ActionDialogProps<I extends DescMessage, O extends DescMessage>
  extends Omit<FormDialogProps, 'mutation' | 'onSubmit'> {
  method: DescMethodUnary<I, O>;
  /** The request that submitting the form sends. */
  request: NoInfer<MessageInitShape<I>>;
  callOptions?: Omit<CallOptions, 'signal'>;
  /** Receives the response. By default, the dialog closes. */
  onSuccess?: (response: MessageShape<O>) => void;
}

/** A form dialog that sends one RPC. Use `FormDialog` directly to control the call yourself. */
export function ActionDialog<I extends DescMessage, O extends DescMessage>(props: ActionDialogProps<I, O>) {
  const { method, request, callOptions, onSuccess, ...form } = props;
  const mutation = useRpcMutation(method, callOptions);
  const submit = () => mutation.run(request, onSuccess ?? form.onClose);
  return <FormDialog {...form} mutation={mutation} onSubmit={submit} />;
}
