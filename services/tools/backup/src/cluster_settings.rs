//! Backs up and restores link settings and the shard count of new streams. A restore changes only what the cluster has
//! left at its default.

use meridian_sdk::{Admin, Reason, SdkError, v1};
use meridian_types::{Clock as _, SystemClock};
use serde::{Deserialize, Serialize};

/// The cluster-wide settings that differ from their defaults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClusterSettings {
    #[serde(default, with = "crate::billing::encoded")]
    pub links: Vec<v1::LinkSettings>,
    pub grown_shard_count: Option<u32>,
}

fn has_settings(link: &v1::LinkSettings) -> bool {
    link.max_bytes_per_second.is_some() || link.compression || link.paused
}

fn is_still_paused(link: &v1::LinkSettings) -> bool {
    link.paused && link.paused_until_ms.is_none_or(|until| until > SystemClock.now().0)
}

/// Lists the links that have settings. Returns `None` if the client lacks permission.
pub(crate) async fn read_links(admin: &Admin) -> Result<Option<Vec<v1::LinkSettings>>, SdkError> {
    if !admin.check_access(None, "view", "cluster").await?.allowed {
        return Ok(None);
    }
    match admin.list_links().await {
        Ok(links) => Ok(Some(links.into_iter().filter(has_settings).collect())),
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(Some(Vec::new())),
        Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => Ok(None),
        Err(error) => Err(error),
    }
}

/// Describes a paused link that keeps the events of one of `origins` from reaching `region`.
pub(crate) fn find_paused_link(
    links: &[v1::LinkSettings],
    origins: &[String],
    region: &str,
) -> Option<String> {
    let origin = &links
        .iter()
        .find(|link| link.paused && link.region == region && origins.contains(&link.origin))?
        .origin;
    Some(format!(
        "the link from {origin} to {region} is paused; first run `meridian link resume {origin} {region}`"
    ))
}

impl ClusterSettings {
    pub fn is_empty(&self) -> bool {
        self.links.is_empty() && self.grown_shard_count.is_none()
    }

    /// Keeps the settings to restore into a cluster in which `own_links` have settings. Returns a note on each setting.
    pub fn retain_restorable(
        &mut self,
        topology: &v1::GetTopologyResponse,
        own_links: &[v1::LinkSettings],
    ) -> Vec<String> {
        let mut notes = Vec::new();
        self.grown_shard_count = self.grown_shard_count.filter(|count| {
            topology.grown_shard_count.is_none()
                && topology.regions.iter().any(|region| region.shards < *count)
        });
        notes.extend(self.grown_shard_count.map(|count| format!("new streams will use {count} shards")));
        let has_region = |name: &str| topology.regions.iter().any(|region| region.name == name);
        self.links.retain_mut(|link| {
            let name = format!("the link from {} to {}", link.origin, link.region);
            if !has_region(&link.origin) || !has_region(&link.region) {
                notes.push(format!("{name} is not in this cluster, so its settings are not restored"));
                return false;
            }
            link.paused = is_still_paused(link);
            if own_links.iter().any(|own| own.origin == link.origin && own.region == link.region) {
                notes.push(format!("{name} keeps its current settings"));
                return false;
            }
            let pause = if link.paused { ", and be paused once the events are mirrored" } else { "" };
            notes.extend(has_settings(link).then(|| format!("{name} will get the backup's settings{pause}")));
            has_settings(link)
        });
        notes
    }

    /// Returns a message if the cluster rejects the count.
    pub async fn restore_shard_count(&self, admin: &Admin) -> Result<Option<String>, SdkError> {
        let Some(count) = self.grown_shard_count else { return Ok(None) };
        to_rejection("the shard count", meridian_sdk::topology::set_shard_count(admin, count).await.map(drop))
    }

    /// Returns a message for each link whose settings the cluster rejects.
    pub async fn restore_links(&self, admin: &Admin) -> Result<Vec<String>, SdkError> {
        let mut rejections = Vec::new();
        if self.links.is_empty() {
            return Ok(rejections);
        }
        // An operator may have changed a link while the events were restored.
        let own_links = read_links(admin).await?.unwrap_or_default();
        for link in &self.links {
            let (origin, region) = (&link.origin, &link.region);
            if own_links.iter().any(|own| own.origin == *origin && own.region == *region) {
                continue;
            }
            let is_paused = is_still_paused(link);
            let update = v1::LinkUpdate {
                max_bytes_per_second: link.max_bytes_per_second,
                compression: Some(link.compression),
                paused: is_paused.then_some(true),
                paused_until_ms: link.paused_until_ms.filter(|_| is_paused),
                ..Default::default()
            };
            let result = admin.update_link(origin, region, update).await.map(drop);
            rejections.extend(to_rejection(&format!("the link from {origin} to {region}"), result)?);
        }
        Ok(rejections)
    }
}

fn to_rejection(setting: &str, result: Result<(), SdkError>) -> Result<Option<String>, SdkError> {
    match result {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => {
            Ok(Some(format!("cannot restore {setting}: upgrade the cluster first")))
        }
        result => crate::billing::to_rejection_message(setting, result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_only_what_the_cluster_has_not_set() {
        let link = |origin: &str, region: &str| v1::LinkSettings {
            origin: origin.into(),
            region: region.into(),
            compression: true,
            ..Default::default()
        };
        let regions =
            ["us", "eu"].map(|name| v1::Region { name: name.into(), shards: 4, ..Default::default() });
        let topology = v1::GetTopologyResponse { regions: regions.into(), ..Default::default() };
        let paused = v1::LinkSettings { paused: true, ..link("us", "eu") };
        assert!(!is_still_paused(&v1::LinkSettings { paused_until_ms: Some(1), ..paused.clone() }));
        let links = vec![paused.clone(), link("eu", "us"), link("us", "ap")];
        let mut saved = ClusterSettings { links, grown_shard_count: Some(8) };
        assert_eq!(saved.retain_restorable(&topology, &[link("eu", "us")]).len(), 4);
        assert_eq!(saved, ClusterSettings { links: vec![paused], grown_shard_count: Some(8) });

        let grown = v1::GetTopologyResponse { grown_shard_count: Some(6), ..topology };
        saved.retain_restorable(&grown, &[link("us", "eu")]);
        assert!(saved.is_empty());
    }
}
