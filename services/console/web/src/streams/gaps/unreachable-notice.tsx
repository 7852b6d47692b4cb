import { formatList } from '../../cluster/node-names';

/** Warns that the list is incomplete because some regions are unreachable. */
export function UnreachableNotice({ regions }: { regions: readonly string[] }) {
  if (regions.length === 0) return null;
  const isOne = regions.length === 1;
  return (
    <div className="notice" role="status">
      <p>
        {formatList(regions)} {isOne ? 'is' : 'are'} unreachable, so this list may not include{' '}
        {isOne ? 'its' : 'their'} missed events.
      </p>
    </div>
  );
}
