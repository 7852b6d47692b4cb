import { createRoute, lazyRouteComponent } from '@tanstack/react-router';
import { rootRoute } from '../app/root-route';
import { enumParam, positiveIntParam, textParam } from '../text/search-params';

export interface NodeSearch {
  /** The node to show. Defaults to the node that served the page. */
  id?: number | undefined;
  show?: 'metrics' | undefined;
  /** Search text that filters the rows. */
  q?: string | undefined;
}

export const nodeRoute = createRoute({
  getParentRoute: () => rootRoute,
  path: '/node',
  validateSearch: (search: Record<string, unknown>): NodeSearch => ({
    id: positiveIntParam(search.id),
    show: enumParam(search.show, ['metrics']),
    q: textParam(search.q),
  }),
  component: lazyRouteComponent(() => import('./node-page'), 'NodePage'),
});
