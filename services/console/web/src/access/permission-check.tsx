import { useRpcQuery } from '../api/calls';
import { AccessService } from '../gen/meridian/v1/access_pb';
import { ChoiceField } from '../ui/choice-field';
import { CommandLine } from '../ui/command-line';
import { ErrorAlert } from '../ui/error-alert';
import { Panel } from '../ui/page';
import { StatusBadge } from '../ui/status-badge';
import { TextField } from '../ui/text-field';
import { isRole, PERMISSIONS, RESOURCE_SYNTAX, type Role } from './roles';
import type { PermissionCheckSearch } from './search';

interface PermissionCheckProps {
  requested: PermissionCheckSearch;
  onQueryChange: (to: PermissionCheckSearch) => void;
  /** Principal names to suggest. If omitted, callers can check only their own permissions. */
  principals?: readonly string[] | undefined;
  /** Called to create the suggested grant. Omitted if the caller cannot grant roles. */
  onGrant?: ((grant: { principal: string; role: Role; resource: string }) => void) | undefined;
}

/** Checks a principal's permission on a resource, and suggests the smallest role that grants it. */
export function PermissionCheck({
  requested: { who, may = 'view', on },
  onQueryChange,
  principals,
  onGrant,
}: PermissionCheckProps) {
  const principal = principals === undefined ? '' : (who ?? '');
  const response = useRpcQuery(
    AccessService.method.checkAccess,
    { principal, permission: may, resource: on ?? '' },
    { enabled: on !== undefined },
  );
  const { data } = response;
  return (
    <Panel title={principals === undefined ? 'Check my permissions' : 'Check permissions'}>
      <div className="fields">
        {principals !== undefined && (
          <TextField
            label="Principal"
            hint="A user, service or group:NAME, or empty for yourself. Another user's groups are not included."
            suggestions={principals}
            value={who ?? ''}
            onChange={(to) => onQueryChange({ who: to || undefined })}
          />
        )}
        <ChoiceField
          label="Permission"
          value={may}
          choices={PERMISSIONS.map((entry) => [entry, entry])}
          onChange={(to) => onQueryChange({ may: to })}
        />
        <TextField
          label="Resource"
          hint={RESOURCE_SYNTAX}
          placeholder="default/orders"
          value={on ?? ''}
          onChange={(to) => onQueryChange({ on: to || undefined })}
        />
      </div>
      {on !== undefined && (
        <>
          <ErrorAlert apiError={response.apiError} />
          {data !== undefined && (
            <div className="row" role="status">
              <StatusBadge tone={data.allowed ? 'good' : 'quiet'}>
                {data.allowed ? 'Allowed.' : 'Denied.'}
              </StatusBadge>
              {!data.allowed && <span>{data.why}</span>}
              {!data.allowed && isRole(data.smallestRole) && principal !== '' && onGrant !== undefined && (
                <button
                  type="button"
                  onClick={() => onGrant({ principal, role: data.smallestRole as Role, resource: on })}
                >
                  Grant {data.smallestRole}…
                </button>
              )}
            </div>
          )}
          <CommandLine words={['auth', 'can', may, on, ...(principal === '' ? [] : ['--as', principal])]} />
        </>
      )}
    </Panel>
  );
}
