// Exports events as CSV, escaping anything that a spreadsheet would run as a formula.

import { base64Encode } from '@bufbuild/protobuf/wire';
import { formatUtc } from '../../text/timestamps';
import type { Item } from './item';
import { decodeUtf8 } from './text';

const HEADER = ['time', 'timestamp', 'origin', 'partition', 'offset', 'key', 'value', 'headers', 'base64'];

/**
 * Matches the start of a formula. It also matches after semicolons, tabs and line breaks, because some
 * locales split cells there.
 */
const FORMULA = /(^|[;\t\r\n])([ "']*[=+\-@＝＋－＠])/g;

/** A signed number is not a formula. */
const NUMBER = /^[+-]?\d+([.,]\d+)?(e[+-]?\d+)?$/i;

/** The output starts with a byte order mark, so that Excel detects UTF-8. */
export function toCsv(items: readonly Item[]): string {
  return `\ufeff${[HEADER, ...items.map(cells)].map(line).join('')}`;
}

function cells(item: Item): string[] {
  const place = [item.region, String(item.partition)];
  if (item.kind === 'gap') {
    return ['', '', ...place, String(item.first), '', `lost to offset ${item.next}: ${item.reason}`, '', ''];
  }
  const { offset, timestampMs, key, value, headers } = item.event;
  const named = headers.map((header) => `${header.key}: ${cell(header.value)}`).join('\n');
  const binary = [
    isBinary(key) && 'key',
    isBinary(value) && 'value',
    headers.some((entry) => isBinary(entry.value)) && 'headers',
  ];
  const time = [formatUtc(timestampMs, true), String(timestampMs)];
  return [...time, ...place, String(offset), cell(key), cell(value), named, binary.filter(Boolean).join(' ')];
}

function isBinary(bytes: Uint8Array | undefined): boolean {
  return bytes !== undefined && decodeUtf8(bytes) === undefined;
}

function cell(bytes: Uint8Array | undefined): string {
  return bytes === undefined ? '' : (decodeUtf8(bytes) ?? base64Encode(bytes));
}

function line(searchTexts: readonly string[]): string {
  return `${searchTexts.map((text) => `"${escapeFormula(text).replaceAll('"', '""')}"`).join(',')}\r\n`;
}

/** Inserts an apostrophe before anything that looks like a formula. */
export function escapeFormula(text: string): string {
  return NUMBER.test(text) ? text : text.replace(FORMULA, "$1'$2");
}
