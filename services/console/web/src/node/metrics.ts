// Parses Prometheus metrics for the node page's table.

export interface Metric {
  name: string;
  /** The raw text between the braces. */
  labels: string;
  value: string;
  help: string;
}

const SAMPLE = /^([a-zA-Z_:][\w:]*)(?:\{((?:[^"}]|"(?:\\.|[^"\\])*")*)\})?\s+(\S+)/;

/** Parses the Prometheus text format. Histogram buckets are skipped; counts and sums are kept. */
export function parseMetrics(text: string): Metric[] {
  const help = new Map<string, string>();
  const results: Metric[] = [];
  for (const line of text.split('\n')) {
    const helpMatch = /^# HELP (\S+) (.*)$/.exec(line);
    if (helpMatch !== null) help.set(helpMatch[1] ?? '', helpMatch[2] ?? '');
    const sample = SAMPLE.exec(line);
    if (sample === null || line.startsWith('#')) continue;
    const [, name = '', labels = '', value = ''] = sample;
    if (name.endsWith('_bucket') && labels.includes('le=')) continue;
    const family = help.get(name) ?? help.get(name.replace(/_(count|sum|total)$/, '')) ?? '';
    results.push({ name, labels, value, help: family });
  }
  return results;
}
