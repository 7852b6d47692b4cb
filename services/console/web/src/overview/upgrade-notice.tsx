import { useTopology } from '../cluster/use-topology';

/** Levels up to this one need no finalisation. */
const MAX_AUTOMATIC_FEATURE_LEVEL = 13;

/** Reports an upgrade that has reached all nodes but is not finalised. */
export function UpgradeNotice({ featureLevel }: { featureLevel: number }) {
  const supported = useTopology().data?.supportedFeatureLevel ?? 0;
  if (supported <= Math.max(featureLevel, MAX_AUTOMATIC_FEATURE_LEVEL)) return null;
  return (
    <div className="notice">
      <p>
        The upgrade is not finalised: all nodes support feature level {supported}, but the cluster is at level{' '}
        {featureLevel}. Once you no longer need to downgrade, run <code>meridian upgrade finalize</code>.
      </p>
    </div>
  );
}
