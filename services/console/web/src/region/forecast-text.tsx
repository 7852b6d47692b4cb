import type { RegionState } from './use-region';

/** Shows how a change moves the region's replicas. */
export function ForecastText({ forecast, state }: { forecast: readonly string[]; state: RegionState }) {
  if (state.answers.data === undefined)
    return <p>Cannot preview the replica moves: no node in the region is reporting its shards.</p>;
  return (
    <div className="stack tight">
      {forecast.map((sentence) => (
        <p key={sentence}>{sentence}</p>
      ))}
    </div>
  );
}
