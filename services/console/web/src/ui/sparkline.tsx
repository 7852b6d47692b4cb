import { sparkPaths } from './sparkline-paths';

const WIDTH = 120;
const HEIGHT = 24;

interface SparklineProps {
  /** The accessible name of the chart. */
  label: string;
  /** The values, oldest first, with `undefined` where unknown. */
  values: readonly (number | undefined)[];
}

/** A small line chart without axes. It starts at zero and has breaks at unknown values. */
export function Sparkline({ label, values }: SparklineProps) {
  return (
    <svg
      className="spark"
      viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
      preserveAspectRatio="none"
      role="img"
      aria-label={label}
    >
      <title>{label}</title>
      {sparkPaths(values, WIDTH, HEIGHT).map((path) => (
        <path key={path} d={path} />
      ))}
    </svg>
  );
}
