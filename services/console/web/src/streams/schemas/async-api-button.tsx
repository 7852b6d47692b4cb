import { useRpcMutation } from '../../api/calls';
import { SchemaService } from '../../gen/meridian/v1/schemas_pb';
import { Dialog } from '../../ui/dialog';
import { ErrorAlert } from '../../ui/error-alert';
import { downloadFile } from '../events/download';

/** Downloads the AsyncAPI document of a tenant's streams. */
export function AsyncApiButton({ tenant }: { tenant: string }) {
  const { run, isBusy, apiError, reset } = useRpcMutation(SchemaService.method.exportAsyncApi);
  const download = () => run({ tenant }, ({ json }) => downloadFile(`${tenant}.asyncapi.json`, json));
  return (
    <>
      <button type="button" disabled={isBusy} onClick={download}>
        Download AsyncAPI
      </button>
      {apiError !== undefined && (
        <Dialog title="Cannot export the AsyncAPI document" onClose={reset}>
          <ErrorAlert apiError={apiError} />
        </Dialog>
      )}
    </>
  );
}
