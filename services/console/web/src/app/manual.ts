// The URLs of the manual, which the node serves beside the console.

export const MANUAL_URL = '/docs/index.html';

export function runbookUrl(alert: string): string {
  return `/docs/operate/runbook.html#${alert.toLowerCase()}`;
}
