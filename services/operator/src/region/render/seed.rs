//! The facts that a cluster was bootstrapped with.

use serde::{Deserialize, Serialize};

use super::names::{client_url, peer_url};
use crate::region::crd::MeridianRegion;

/// The `[cluster]` section of `node.toml`, which is the same in every region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSeed {
    pub uuid: String,
    /// Name of the cluster's first region.
    pub region: String,
    /// Number of shards that the first region started with.
    pub shards: u32,
    pub founders: Vec<SeedNode>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedNode {
    pub id: u32,
    pub peer: String,
    pub client: String,
}

impl ClusterSeed {
    /// The seed of a new cluster whose first region is `region`.
    pub fn founding(region: &MeridianRegion, uuid: &str, founder_ids: &[u32]) -> Self {
        let founder = |&id: &u32| SeedNode { id, peer: peer_url(region, id), client: client_url(region, id) };
        Self {
            uuid: uuid.to_owned(),
            region: region.region_name().to_owned(),
            shards: region.spec.shards,
            founders: founder_ids.iter().map(founder).collect(),
        }
    }

    pub fn is_founder(&self, id: u32) -> bool {
        self.founders.iter().any(|founder| founder.id == id)
    }
}
