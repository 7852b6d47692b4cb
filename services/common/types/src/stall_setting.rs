//! The stream setting that skips stalled transactions. The setting is stored as a stream label, so that clients,
//! backups and nodes preserve it even if their release does not know the setting.

use std::collections::BTreeMap;
use std::time::Duration;

/// The key of the stream label that sets how many milliseconds a transaction may stall the stream before it is skipped.
pub const SKIP_STALLED_LABEL: &str = "meridian.skip-stalled-transactions-after-ms";
/// The lowest valid value of `SKIP_STALLED_LABEL`. A transaction is never considered stalled before this time has
/// passed.
pub const SKIP_STALLED_MIN_MS: u64 = 5_000;

/// Returns how long a transaction can stall a stream with these labels before it is skipped, or `None` if the label is
/// absent or invalid.
pub fn skip_stalled_after(labels: &BTreeMap<String, String>) -> Option<Duration> {
    let skip_after_ms: u64 = labels.get(SKIP_STALLED_LABEL)?.parse().ok()?;
    (skip_after_ms >= SKIP_STALLED_MIN_MS).then(|| Duration::from_millis(skip_after_ms))
}
