//! Defines the `[cluster]` section of `node.toml`, called the seed. It holds the settings with which the cluster was
//! bootstrapped.

use serde::{Deserialize, Serialize};

use super::names::{client_url, peer_url};
use crate::region::crd::MeridianRegion;

/// The `[cluster]` section of `node.toml`, which is the same in every region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSeedConfig {
    pub uuid: String,
    /// Name of the cluster's first region.
    #[serde(rename = "region")]
    pub first_region: String,
    /// Number of shards that the first region started with.
    #[serde(rename = "shards")]
    pub first_region_shard_count: u32,
    pub founders: Vec<SeedNode>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedNode {
    pub id: u32,
    #[serde(rename = "peer")]
    pub peer_address: String,
    #[serde(rename = "client")]
    pub client_address: String,
}

impl ClusterSeedConfig {
    /// Builds the `[cluster]` section for a new cluster whose first region is `region`.
    pub fn for_new_cluster(region: &MeridianRegion, uuid: &str, founder_ids: &[u32]) -> Self {
        let founder = |&id: &u32| SeedNode {
            id,
            peer_address: peer_url(region, id),
            client_address: client_url(region, id),
        };
        Self {
            uuid: uuid.to_owned(),
            first_region: region.region_name().to_owned(),
            first_region_shard_count: region.spec.shards,
            founders: founder_ids.iter().map(founder).collect(),
        }
    }

    pub fn is_founder(&self, id: u32) -> bool {
        self.founders.iter().any(|founder| founder.id == id)
    }
}
