// Hooks that load all service accounts, API keys and grants. These lists are small enough to load in full.

import { type Pages, usePages } from '../api/pages';
import { AccessService, type ApiKey, type Grant, type ServiceAccount } from '../gen/meridian/v1/access_pb';

const makeRequest = (pageToken: string) => ({ pageToken });

export function useAccounts(enabled = true): Pages<ServiceAccount> {
  return usePages(
    AccessService.method.listServiceAccounts,
    makeRequest,
    ({ serviceAccounts, nextPageToken }) => ({ rows: serviceAccounts, next: nextPageToken }),
    { all: true, enabled },
  );
}

export function useKeys(): Pages<ApiKey> {
  return usePages(
    AccessService.method.listApiKeys,
    makeRequest,
    ({ keys, nextPageToken }) => ({ rows: keys, next: nextPageToken }),
    {
      all: true,
    },
  );
}

export function useGrants(): Pages<Grant> {
  return usePages(
    AccessService.method.listGrants,
    makeRequest,
    ({ grants, nextPageToken }) => ({ rows: grants, next: nextPageToken }),
    {
      all: true,
    },
  );
}
