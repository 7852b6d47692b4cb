import { Icon } from '../ui/icon';
import type { Forecast } from './forecast';
import type { RegionState } from './use-region';

/** Shows the predicted effects of a change, and why it would be rejected. */
export function ForecastText({ forecast, state }: { forecast: Forecast; state: RegionState }) {
  const hasNoShardData = state.answers.data === undefined;
  return (
    <div className="stack tight">
      {hasNoShardData ? (
        <p>Cannot preview this change: no node in the region is reporting its shards.</p>
      ) : (
        forecast.effects.map((sentence) => <p key={sentence}>{sentence}</p>)
      )}
      {forecast.rejection !== undefined && (
        <div className="error-alert">
          <Icon name="bad" />
          <p>This request will be rejected. {forecast.rejection}</p>
        </div>
      )}
    </div>
  );
}
