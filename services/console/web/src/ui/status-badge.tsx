import type { ReactNode } from 'react';
import { Icon } from './icon';

/** The severity of a status: healthy, in progress, failed, unknown or neutral. */
export type Tone = 'good' | 'busy' | 'bad' | 'unknown' | 'quiet';

/** A status label with a colour and an icon. */
export function StatusBadge({
  tone,
  title,
  children,
}: {
  tone: Tone;
  title?: string | undefined;
  children: ReactNode;
}) {
  return (
    <span className={`state tone-${tone}`} title={title}>
      <Icon name={tone} />
      <span>{children}</span>
    </span>
  );
}
