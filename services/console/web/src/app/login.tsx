// The login page and dialog. The node stores the API key in a cookie that scripts cannot read, and the page
// discards it immediately.

import { type FormEvent, useState } from 'react';
import { useBackend } from '../api/backend';
import { useSession } from '../api/session';
import { type Environment, LoginError } from '../api/sessions';
import { Dialog } from '../ui/dialog';
import { Field } from '../ui/field';
import { textColourOn } from './contrast';

export function LoginPage({ environment }: { environment: Environment | null }) {
  return (
    <main className="login">
      {environment !== null && (
        <p
          className="environment"
          style={{ background: environment.colour, color: textColourOn(environment.colour) }}
        >
          {environment.name}
        </p>
      )}
      <h1>Meridian</h1>
      <LoginForm />
    </main>
  );
}

/** Covers the page when its session has ended, until the user logs in again. */
export function LoginDialog() {
  return (
    <Dialog title="Your session has ended">
      <p>Log in to continue. Your unsaved input is preserved.</p>
      <LoginForm />
    </Dialog>
  );
}

function LoginForm() {
  const { sessions } = useBackend();
  const { refresh } = useSession();
  const [key, setKey] = useState('');
  const [loginError, setLoginError] = useState<string>();
  const [isBusy, setIsBusy] = useState(false);
  const login = async (event: FormEvent) => {
    event.preventDefault();
    setIsBusy(true);
    setLoginError(undefined);
    try {
      await sessions.logIn(key.trim());
      setKey('');
      await refresh();
    } catch (error) {
      setLoginError(error instanceof LoginError ? error.message : 'This node is unreachable. Try again.');
    } finally {
      setIsBusy(false);
    }
  };
  return (
    <form className="stack" onSubmit={(event) => void login(event)}>
      <Field
        label="API key"
        hint="API keys start with mk_. The session ends if the key expires or is revoked."
        error={loginError}
      >
        {(control) => (
          <input
            {...control}
            data-first
            type="password"
            autoComplete="current-password"
            required
            value={key}
            onChange={(event) => setKey(event.target.value)}
          />
        )}
      </Field>
      <button type="submit" className="primary" disabled={isBusy}>
        {isBusy ? 'Logging in…' : 'Log in'}
      </button>
    </form>
  );
}
