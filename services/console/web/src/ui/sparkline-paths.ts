// Computes the SVG paths of a sparkline.

/** Returns one path per run of known values, scaled from zero at the bottom to the maximum at the top. */
export function sparkPaths(values: readonly (number | undefined)[], width: number, height: number): string[] {
  const largest = Math.max(0, ...values.filter((value) => value !== undefined));
  const step = values.length > 1 ? width / (values.length - 1) : 0;
  const x = (index: number) => round(index * step);
  // Inset the line, so that its stroke is not clipped.
  const y = (value: number) => round(height - 1 - (largest === 0 ? 0 : (value / largest) * (height - 2)));
  const paths: string[] = [];
  let path = '';
  for (const [index, value] of values.entries()) {
    if (value === undefined) {
      if (path !== '') paths.push(path);
      path = '';
    } else {
      path += `${path === '' ? 'M' : 'L'}${x(index)} ${y(value)}`;
    }
  }
  if (path !== '') paths.push(path);
  // Draw an isolated value as a dot.
  return paths.map((entry) => (entry.includes('L') ? entry : `${entry}h1`));
}

function round(number: number): number {
  return Math.round(number * 10) / 10;
}
