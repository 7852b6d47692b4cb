//! Queries a stream's current end, for readers that must see everything acknowledged before the call.

use meridian_types::{Cursor, Lane, Offset, Origin, StreamId};
use meridian_wire::v1;

use crate::SdkError;
use crate::client::{Client, event_client};

/// The end position of a stream, returned by [`Client::latest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latest {
    /// The position after the last event of each lane.
    ///
    /// A consumer that has reached this cursor ([`Cursor::has_reached`]), on any node of the region, has read every
    /// event that this region acknowledged before [`Client::latest`] was called.
    pub cursor: Cursor,
    /// This region's current origin.
    ///
    /// The guarantee of [`Latest::cursor`] covers only this region's lanes, including those of its earlier
    /// incarnations. For other lanes, the cursor shows the end of this region's mirror, which can lag behind the
    /// origin.
    pub confirmed: Origin,
}

impl Client {
    /// Returns the current end position of a stream, confirmed by a majority of the replicas of each of its shards in
    /// this region.
    ///
    /// # Errors
    /// [`SdkError`], for example if a shard has no leader until the retries time out.
    pub async fn latest(&self, stream: &str) -> Result<Latest, SdkError> {
        let response = self.fetch_stream_end(stream).await?;
        let cursor =
            Cursor::from_bytes(&response.cursor).map_err(|error| SdkError::Protocol(error.to_string()))?;
        if cursor.stream != StreamId(response.stream_id) {
            return Err(SdkError::Protocol(format!(
                "received a cursor of stream {}, expected stream {}",
                cursor.stream, response.stream_id
            )));
        }
        let confirmed = meridian_wire::parse_origin(response.confirmed.as_ref());
        let confirmed = confirmed.map_err(|error| SdkError::Protocol(error.to_string()))?;
        Ok(Latest { cursor, confirmed })
    }

    /// Lists the lanes of a stream that have an open Kafka transaction, with the offset at which the oldest one starts.
    /// Consumers cannot read past that offset until the transaction ends.
    ///
    /// # Errors
    /// See [`Client::latest`].
    pub async fn open_transactions(&self, stream: &str) -> Result<Vec<(Lane, Offset)>, SdkError> {
        let mut open_transactions = Vec::new();
        for transaction_start in self.fetch_stream_end(stream).await?.open_transactions {
            let lane = Lane::try_from(&transaction_start.lane.unwrap_or_default());
            open_transactions.push((
                lane.map_err(|error| SdkError::Protocol(error.to_string()))?,
                Offset(transaction_start.offset),
            ));
        }
        Ok(open_transactions)
    }

    async fn fetch_stream_end(&self, stream: &str) -> Result<v1::LatestResponse, SdkError> {
        let request = v1::LatestRequest { stream: Some(self.stream_ref(stream).await?) };
        let call = |channel| {
            let request = request.clone();
            async move { event_client(channel).latest(request).await }
        };
        Ok(self.call(self.options().attempt_timeout, call).await?.value)
    }
}
