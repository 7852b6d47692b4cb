import { getRouteApi } from '@tanstack/react-router';
import { useRpcQuery } from '../api/calls';
import { AccessService } from '../gen/meridian/v1/access_pb';
import { DescriptionList } from '../ui/description-list';
import { Page, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { Time } from '../ui/time';
import { AccessFrame, AuthDisabledPanel } from './access-frame';
import { PermissionCheck } from './permission-check';

const route = getRouteApi('/access');

/** Shows the caller's identity and grants. */
export function IdentityPage() {
  const requested = route.useSearch();
  const navigate = route.useNavigate();
  const who = useRpcQuery(AccessService.method.whoAmI, {}, { refetchIntervalMs: 60_000 });
  const { data } = who;
  if (data === undefined) {
    return (
      <Page title="Access">
        {who.isLoading ? <p role="status">Loading…</p> : <StaleDataNotice query={who} />}
      </Page>
    );
  }
  const key = data.apiKeyExpiresAtMs;
  return (
    <AccessFrame isHome>
      <StaleDataNotice query={who} />
      {data.principal === '' && <AuthDisabledPanel />}
      {data.principal !== '' && (
        <Panel title="Your identity">
          <DescriptionList
            rows={[
              ['Principal', <strong key="name">{data.principal}</strong>],
              ['API key', data.apiKeyId === '' ? undefined : <code key="key">{data.apiKeyId}</code>],
              [
                'API key expires',
                data.apiKeyId === '' ? undefined : key === 0n ? (
                  'never'
                ) : (
                  <Time key="expires" at={key} showUtc />
                ),
              ],
              [
                'Certificate expires',
                data.certificateExpiresAtMs === 0n ? undefined : (
                  <Time key="certificate" at={data.certificateExpiresAtMs} showUtc />
                ),
              ],
              ['Default tenant', data.tenant === '' ? undefined : data.tenant],
            ]}
          />
          <table className="data">
            <thead>
              <tr>
                <th scope="col">Role</th>
                <th scope="col">Resource</th>
              </tr>
            </thead>
            <tbody>
              {data.grants.map(({ role, resource }) => (
                <tr key={`${role} ${resource}`}>
                  <td>{role}</td>
                  <td>{resource}</td>
                </tr>
              ))}
            </tbody>
          </table>
          {data.grants.length === 0 && <p>You have no grants. Ask a cluster owner for access.</p>}
        </Panel>
      )}
      {data.principal !== '' && (
        <PermissionCheck
          requested={requested}
          onQueryChange={(to) => void navigate({ search: (before) => ({ ...before, ...to }), replace: true })}
        />
      )}
    </AccessFrame>
  );
}
