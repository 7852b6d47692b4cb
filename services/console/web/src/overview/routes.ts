import { createRoute, lazyRouteComponent } from '@tanstack/react-router';
import { rootRoute } from '../app/root-route';
import { enumParam, textParam } from '../text/search-params';

export interface OverviewSearch {
  /** The link whose last hour is shown, as `ORIGIN/REGION`. */
  link?: string | undefined;
  /** The open dialog. */
  do?: 'add-region' | 'add-shards' | undefined;
}

export const overviewRoute = createRoute({
  getParentRoute: () => rootRoute,
  path: '/',
  validateSearch: (search: Record<string, unknown>): OverviewSearch => ({
    link: textParam(search.link),
    do: enumParam(search.do, ['add-region', 'add-shards']),
  }),
  component: lazyRouteComponent(() => import('./overview-page'), 'OverviewPage'),
});
