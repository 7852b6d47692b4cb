import { type ReactNode, useEffect } from 'react';
import { useSession } from '../api/session';

interface PageProps {
  title: string;
  /** Content next to the title, such as a status or buttons. */
  headerExtra?: ReactNode;
  children: ReactNode;
}

/** A page with a heading, which also sets the window title. */
export function Page({ title, headerExtra, children }: PageProps) {
  const environment = useSession().session?.environment?.name ?? 'Meridian';
  useEffect(() => {
    document.title = `${title} · ${environment}`;
  }, [title, environment]);
  return (
    <div className="page">
      <header className="page-head">
        <h1 title={title}>{title}</h1>
        {headerExtra}
      </header>
      {children}
    </div>
  );
}

interface PanelProps {
  title: string;
  headerExtra?: ReactNode;
  children: ReactNode;
}

/** A section of a page, with its own heading. */
export function Panel({ title, headerExtra, children }: PanelProps) {
  return (
    <section className="panel">
      <header className="panel-head">
        <h2>{title}</h2>
        {headerExtra}
      </header>
      {children}
    </section>
  );
}

/** The message shown in place of an empty list. */
export function EmptyState({ children }: { children: ReactNode }) {
  return <p className="empty">{children}</p>;
}
