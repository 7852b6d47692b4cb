import { createRoute, lazyRouteComponent } from '@tanstack/react-router';
import { rootRoute } from '../app/root-route';
import { enumParam, textParam } from '../text/search-params';

export interface OverviewSearch {
  /** The link whose history is shown, as `ORIGIN/REGION`. */
  link?: string | undefined;
  /** The region whose links have labels in the topology of a large cluster. */
  focus?: string | undefined;
  /** The open dialog. */
  do?: 'add-region' | 'add-shards' | undefined;
}

export const overviewRoute = createRoute({
  getParentRoute: () => rootRoute,
  path: '/',
  validateSearch: (search: Record<string, unknown>): OverviewSearch => ({
    link: textParam(search.link),
    focus: textParam(search.focus),
    do: enumParam(search.do, ['add-region', 'add-shards']),
  }),
  component: lazyRouteComponent(() => import('./overview-page'), 'OverviewPage'),
});
