//! Restores tiered streams into a cluster that cannot tier them. A backup holds the events themselves, so it needs
//! neither the original bucket nor its keys.

use meridian_sdk::{Admin, v1};
use meridian_types::feature_level::FeatureLevel;
use meridian_types::settings::TieringPolicy;
use meridian_types::{counted, listed};

/// Removes the local retention of new streams if the cluster would reject it. Returns a note if some disks must hold
/// all events of a tiered stream.
pub(super) async fn adapt_tiered_streams(
    admin: &Admin,
    feature_level: u32,
    mut streams: Vec<&mut v1::StreamSettings>,
) -> Option<String> {
    streams.retain(|settings| TieringPolicy::from_labels(&settings.labels).is_some());
    if streams.is_empty() {
        return None;
    }
    let count = counted(streams.len(), "tiered stream");
    if feature_level < FeatureLevel::V0_4.number() {
        for settings in streams {
            settings.labels.retain(|key, _| !TieringPolicy::LABELS.contains(&key.as_str()));
        }
        return Some(format!(
            "the cluster is below feature level 14, so the disks must hold all events of {count}; set --local-retention \
             again after `meridian upgrade finalize`"
        ));
    }
    // The note is only advice, and a tenant's administrator may not list the buckets.
    let buckets = admin.list_buckets().await.ok()?.regions;
    let regions =
        listed(buckets.iter().filter(|bucket| bucket.store_id.is_empty()).map(|bucket| &bucket.region));
    (!regions.is_empty()).then(|| format!(
        "the backup has {count}, but no bucket is in use in {regions}; the disks there must hold all restored events"
    ))
}
