//! The marker object that reserves a prefix for one region of one cluster.
//!
//! A region deletes the objects that it does not know, so two regions must never share a prefix. The marker's random
//! store id also distinguishes two locations that the same region claimed, such as a local directory on each node.

use object_store::PutMode;
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::{BucketError, BucketErrorKind, Fault};

pub const MARKER_NAME: &str = "meridian-owner.json";
const MAX_MARKER_BYTES: u64 = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketOwner {
    /// The cluster's UUID.
    pub cluster: String,
    /// Distinguishes clusters that were created from the same configuration.
    pub founded_at_ms: u64,
    pub region: String,
}

#[derive(Serialize, Deserialize)]
struct Marker {
    owner: BucketOwner,
    /// In hexadecimal.
    store_id: String,
}

fn encode_marker(owner: &BucketOwner, store_id: u128) -> String {
    let marker = Marker { owner: owner.clone(), store_id: format!("{store_id:032x}") };
    serde_json::to_string(&marker).expect("a marker has only strings and integers")
}

fn decode_marker(bytes: &[u8]) -> Option<(BucketOwner, u128)> {
    let marker: Marker = serde_json::from_slice(bytes).ok()?;
    Some((marker.owner, u128::from_str_radix(&marker.store_id, 16).ok()?))
}

impl Bucket {
    /// Claims an empty prefix with `new_store_id`, unless `owner` has already claimed it. Returns the marker's store id.
    pub async fn claim(&self, owner: &BucketOwner, new_store_id: u128) -> Result<u128, BucketError> {
        if let Some(store_id) = self.read_store_id(owner).await? {
            return Ok(store_id);
        }
        // Objects without a marker may belong to a cluster that has lost its marker.
        let objects = self.list_at_least("", 2).await?;
        if objects.iter().all(|(name, _)| name == MARKER_NAME) {
            let marker = encode_marker(owner, new_store_id);
            self.put_with_mode(MARKER_NAME, vec![marker.into()], PutMode::Create).await?;
        }
        self.read_store_id(owner).await?.ok_or_else(|| {
            self.claim_error(
                BucketErrorKind::PrefixInUse,
                format!("it is not empty, and has no valid {MARKER_NAME}"),
            )
        })
    }

    /// Checks that the marker names `owner` and `store_id`. Writes nothing.
    pub async fn verify_claim(&self, owner: &BucketOwner, store_id: u128) -> Result<(), BucketError> {
        let fault = match self.read_store_id(owner).await? {
            Some(found) if found == store_id => return Ok(()),
            Some(_) => "identifies another store",
            None => "is missing or damaged",
        };
        let detail =
            format!("the marker {MARKER_NAME} {fault} (expected {})", encode_marker(owner, store_id));
        Err(self.claim_error(BucketErrorKind::WrongStore, detail))
    }

    /// Returns `None` if there is no valid marker, and fails if the marker names another owner.
    async fn read_store_id(&self, owner: &BucketOwner) -> Result<Option<u128>, BucketError> {
        let bytes = match self.get_range(MARKER_NAME, 0..MAX_MARKER_BYTES).await {
            Err(error) if error.is_not_found() => return Ok(None),
            result => result?,
        };
        match decode_marker(&bytes) {
            Some((found, _)) if found != *owner => {
                let cluster =
                    if (&found.cluster, found.founded_at_ms) == (&owner.cluster, owner.founded_at_ms) {
                        "this cluster".to_owned()
                    } else {
                        format!("another cluster ({}, founded at {} ms)", found.cluster, found.founded_at_ms)
                    };
                let detail = format!("it belongs to region {} of {cluster}", found.region);
                Err(self.claim_error(BucketErrorKind::PrefixInUse, detail))
            }
            marker => Ok(marker.map(|(_, store_id)| store_id)),
        }
    }

    fn claim_error(&self, kind: BucketErrorKind, detail: String) -> BucketError {
        Fault(kind, detail).into_error(self.name(), "use the prefix".into())
    }
}
