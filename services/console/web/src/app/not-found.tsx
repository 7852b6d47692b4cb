import { Link } from '@tanstack/react-router';
import { Page } from '../ui/page';

/** The page for an unknown URL. */
export function NotFound() {
  return (
    <Page title="Page not found">
      <p>
        There is no page at this URL. Go to the <Link to="/">overview</Link>.
      </p>
    </Page>
  );
}
