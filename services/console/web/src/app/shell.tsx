// The application shell: navigation, the current user and the login gate.

import { useQueryClient } from '@tanstack/react-query';
import { Link, Outlet, useLocation } from '@tanstack/react-router';
import { useEffect, useRef, useState } from 'react';
import { flushSync } from 'react-dom';
import { useBackend } from '../api/backend';
import { usePermission } from '../api/permissions';
import { useSession } from '../api/session';
import type { Session } from '../api/sessions';
import { textColourOn } from './contrast';
import { LoginDialog, LoginPage } from './login';
import { Shortcuts } from './shortcuts';
import { ThemeSwitch } from './theme-switch';

export function Shell() {
  const { session, isAuthenticated, error } = useSession();
  // Pages stay mounted when the session ends, so that form input is not lost.
  const [isOpen, setIsOpen] = useState(false);
  if (isAuthenticated && !isOpen) setIsOpen(true);

  if (session === undefined) {
    return (
      <p className="waiting" role="status">
        {error === null ? 'Loading…' : 'This node is unreachable. Retrying…'}
      </p>
    );
  }
  if (!isOpen) return <LoginPage environment={session.environment} />;
  return (
    <>
      <a className="skip" href="#main">
        Skip to content
      </a>
      <Header session={session} onLogout={() => setIsOpen(false)} />
      <Main />
      {!isAuthenticated && <LoginDialog />}
      <Shortcuts />
    </>
  );
}

/** The page content. It takes the focus after navigation, so that keyboard users continue from there. */
function Main() {
  const main = useRef<HTMLElement>(null);
  const path = useLocation({ select: (location) => location.pathname });
  const previousPath = useRef(path);
  useEffect(() => {
    if (previousPath.current === path) return;
    previousPath.current = path;
    main.current?.focus({ preventScroll: true });
  }, [path]);
  return (
    <main id="main" ref={main} tabIndex={-1}>
      <Outlet />
    </main>
  );
}

function Header({ session, onLogout }: { session: Session; onLogout: () => void }) {
  const { environment } = session;
  const isViewDenied = usePermission('view') === false;
  return (
    <header className="shell">
      {environment !== null && (
        <p
          className="environment"
          style={{ background: environment.colour, color: textColourOn(environment.colour) }}
        >
          {environment.name}
        </p>
      )}
      <div className="shell-bar">
        <nav aria-label="Main navigation">
          {!isViewDenied && (
            <Link to="/" activeOptions={{ exact: true, includeSearch: false }}>
              Overview
            </Link>
          )}
          <Link to="/streams">Streams</Link>
          <Link to="/billing">Billing</Link>
          <Link to="/access">Access</Link>
          {!isViewDenied && <Link to="/node">This node</Link>}
        </nav>
        <div className="shell-end">
          <ThemeSwitch />
          {session.principal !== null && <UserMenu principal={session.principal} onLogout={onLogout} />}
        </div>
      </div>
    </header>
  );
}

function UserMenu({ principal, onLogout }: { principal: string; onLogout: () => void }) {
  const { sessions } = useBackend();
  const cache = useQueryClient();
  const [hasLogoutFailed, setHasLogoutFailed] = useState(false);
  const logout = async () => {
    try {
      await cache.cancelQueries();
      await sessions.end();
    } catch {
      setHasLogoutFailed(true);
      return;
    }
    // Unmount the pages first, or they would refetch and be rejected.
    flushSync(onLogout);
    // The next user must not see this user's cached data.
    await cache.resetQueries();
  };
  return (
    <>
      <span className="principal" title={principal}>
        {principal}
      </span>
      <button type="button" className="small" onClick={() => void logout()}>
        {hasLogoutFailed ? 'Retry logout' : 'Log out'}
      </button>
      {hasLogoutFailed && (
        <span role="alert" className="wrong">
          Logout failed because the node is unreachable. You are still logged in.
        </span>
      )}
    </>
  );
}
