//! Backs up and restores link settings and the shard count of new streams. A restore changes only what the cluster has
//! left at its default.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::{Admin, Reason, SdkError, v1};
use meridian_types::{Clock as _, NodeId, SystemClock};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

const REGION_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Returns the replication factor of each region that responds.
pub(crate) async fn read_replication_factors(
    admin: &Admin,
    topology: &v1::GetTopologyResponse,
) -> BTreeMap<String, u32> {
    let mut nodes_by_region: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for node in topology.nodes.iter().filter(|node| node.region != topology.region) {
        nodes_by_region.entry(&node.region).or_default().push(NodeId(node.id));
    }
    let mut queries = Vec::new();
    for nodes in nodes_by_region.into_values() {
        let admin = admin.at(nodes);
        queries.push(async move { timeout(REGION_RESPONSE_TIMEOUT, Box::pin(admin.topology())).await });
    }
    let responses = join_all(queries).await.into_iter().flatten().flatten();
    responses
        .map(|response| (response.region, response.replication))
        .chain([(topology.region.clone(), topology.replication)])
        .filter(|(_, factor)| *factor > 0)
        .collect()
}

/// Names each region whose factor differs from its `saved` one, or else from that of `backup_region`. A restore does
/// not change a factor, because it must suit the region's nodes.
pub(crate) fn replication_notes(
    saved: &BTreeMap<String, u32>,
    backup_region: &str,
    current: &BTreeMap<String, u32>,
) -> Vec<String> {
    let mut notes = Vec::new();
    for (region, factor) in current {
        let source = if saved.contains_key(region) { region.as_str() } else { backup_region };
        if let Some(old) = saved.get(source).filter(|old| *old != factor) {
            notes.push(format!(
                "region {region} keeps replication factor {factor}, but the backed-up region {source} had {old}; to \
                 change it, run `meridian region set-replication-factor {old} --region {region}`"
            ));
        }
    }
    notes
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

pub(crate) fn to_rejection(setting: &str, result: Result<(), SdkError>) -> Result<Option<String>, SdkError> {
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
    fn reports_only_replication_factors_that_differ() {
        let saved = BTreeMap::from([("us".to_owned(), 5), ("eu".to_owned(), 3)]);
        let notes = |region: &str| replication_notes(&saved, "us", &BTreeMap::from([(region.to_owned(), 3)]));
        assert!(notes("eu").is_empty());
        assert!(notes("us")[0].ends_with("factor 5 --region us`"));
        assert!(notes("drill")[0].ends_with("factor 5 --region drill`"));
    }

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
