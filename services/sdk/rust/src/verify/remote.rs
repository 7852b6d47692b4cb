//! Reads one region's copy of a stream for verification, by implementing `Copies` with that region's admin API.

use meridian_types::{Lane, Offset};
use meridian_wire::Reason;

use super::{Copies, ReadError};
use crate::{Admin, Client, Digested, LaneExtent, LaneRange, RangeDigest, SdkError};

/// Network access to one stream's data in one region.
#[doc(alias = "RemoteReplica")]
pub struct RemoteCopy {
    region: String,
    stream: String,
    admin: Admin,
}

impl RemoteCopy {
    /// Creates a handle to the copy of `stream` in `region`. `client` must be connected to that region.
    pub fn new(region: impl Into<String>, stream: impl Into<String>, client: &Client) -> Self {
        Self::at(region, stream, client.admin())
    }

    /// Creates a reader for the copy of `stream` in `region`. The calls of `admin` must be served by that region's
    /// nodes, which [`Admin::at`] can arrange.
    pub fn at(region: impl Into<String>, stream: impl Into<String>, admin: Admin) -> Self {
        Self { region: region.into(), stream: stream.into(), admin }
    }
}

impl Copies for RemoteCopy {
    fn region(&self) -> &str {
        &self.region
    }

    async fn lanes(&self) -> Result<Vec<LaneExtent>, ReadError> {
        self.admin.list_lanes(&self.stream).await.map_err(to_read_error)
    }

    async fn digest(&self, lane: Lane, start: Offset, end: Offset) -> Result<RangeDigest, ReadError> {
        let digests = self.digests(&[LaneRange { lane, start, end }], &|_| {}).await.pop();
        digests.unwrap_or_else(|| Err(ReadError::Refused("the node returned no digest".to_owned())))
    }

    async fn digests(
        &self,
        ranges: &[LaneRange],
        on_progress: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, ReadError>> {
        let digests = self.admin.digests(&self.stream, ranges, on_progress).await;
        digests.into_iter().map(|digest| digest.map_err(to_read_error)).collect()
    }
}

fn to_read_error(error: SdkError) -> ReadError {
    match error {
        SdkError::Unreachable { .. } => ReadError::Unreachable(error.to_string()),
        SdkError::Refused(api_error) if api_error.reason == Reason::Damaged => {
            ReadError::Damaged(api_error.message)
        }
        error => ReadError::Refused(error.to_string()),
    }
}
