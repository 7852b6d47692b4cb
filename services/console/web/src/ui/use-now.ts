import { useEffect, useState } from 'react';

/** Returns the browser's clock, updated at the given interval. */
export function useNow(refetchIntervalMs: number): number {
  const [now, setNow] = useState(() => Date.now());
  useEffect(() => {
    const timer = setInterval(() => setNow(Date.now()), refetchIntervalMs);
    return () => clearInterval(timer);
  }, [refetchIntervalMs]);
  return now;
}
