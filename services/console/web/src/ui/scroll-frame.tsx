import type { ReactNode, Ref } from 'react';

interface ScrollFrameProps {
  /** The accessible name of the region. */
  label: string;
  /** Limits the height, so that the content also scrolls vertically. */
  isLong?: boolean;
  ref?: Ref<HTMLElement>;
  children: ReactNode;
}

/** A container that scrolls wide content, so that the page itself does not. */
export function ScrollFrame({ label, isLong = false, ref, children }: ScrollFrameProps) {
  return (
    <section
      ref={ref}
      className={isLong ? 'table-frame long' : 'table-frame'}
      aria-label={label}
      // biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users need the focus to scroll
      tabIndex={0}
    >
      {children}
    </section>
  );
}
