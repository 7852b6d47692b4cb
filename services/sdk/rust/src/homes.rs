//! Admin calls for home streams and ordered streams, which have the same order in every region.

use std::time::Duration;

use meridian_batch::{BatchLimits, Event, Record, clear_transactional_flag, decode_batch};
use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::v1::topology_service_client::TopologyServiceClient;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Response, Status};

use crate::calls::{call, service};
use crate::client::{Channel, MAX_MESSAGE_BYTES};
use crate::error::explain_unimplemented;
use crate::{Admin, ConsumeError, ConsumedEvent, SdkError};

/// Timeout for moving a stream's home. The server cancels a slow move well before this timeout, and reports why.
const HOME_MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a conversion, which can consist of several moves.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout of a failover, which may move thousands of homes.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

fn explain_old_node(error: SdkError) -> SdkError {
    match error {
        SdkError::Foreign { code, .. } if code == "Unimplemented" => {
            let message =
                "cannot read excluded commits: a node runs a release older than 0.4.0; upgrade all nodes";
            ApiError::new(Reason::VersionUnsupported, message).into()
        }
        error => error,
    }
}

fn require_release_0_4(error: SdkError, action: &str) -> SdkError {
    match error {
        SdkError::Refused(error) if error.reason == Reason::VersionUnsupported => {
            let message =
                format!("cannot {action}: a node runs a release older than 0.4.0; upgrade all nodes");
            ApiError::new(Reason::VersionUnsupported, message).into()
        }
        error => error,
    }
}

impl Admin {
    /// Like [`Admin::create_stream`], but creates a home stream, or an ordered stream if `home.global_order` is set.
    /// An empty `home.region` selects this client's region. An existing stream of that kind keeps its home settings.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionUnsupported`] if a node runs a release before 0.3.0.
    pub async fn create_home_stream(
        &self,
        stream: &str,
        home: v1::HomeSettings,
        settings: v1::StreamSettings,
    ) -> Result<(v1::Stream, bool), SdkError> {
        self.create_stream(stream, v1::StreamSettings { home: Some(home), ..settings }).await
    }

    /// Returns the name of a stream's current home, or `None` if it has none.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn home_region(&self, stream: &str) -> Result<Option<String>, SdkError> {
        Ok(self.get_stream(stream).await?.settings.and_then(|settings| settings.home).map(|home| home.region))
    }

    /// Moves a stream's home to `region`, and waits until the move has finished. The call is idempotent.
    ///
    /// With `force`, the move does not wait for the current home. A home stream's events that `region` does not have
    /// yet are appended when they arrive, with the header `meridian-late`. An ordered stream never needs `force`.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the move is not possible, or [`Reason::DeadlineExceeded`] if it
    /// did not finish.
    pub async fn move_home(
        &self,
        stream: &str,
        region: &str,
        force: bool,
    ) -> Result<v1::MoveHomeResponse, SdkError> {
        self.change_home(stream, v1::MoveHomeRequest { region: region.into(), force, ..Default::default() })
            .await
    }

    /// Converts a live stream to a home stream or an ordered stream, and waits until it has that kind. Idempotent.
    ///
    /// `home` is the first home of an ordinary stream. That region's events keep their Kafka offsets, and those of the
    /// other regions follow them. Leave it empty for a stream that has a home, which keeps all its offsets.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the conversion is not possible now, or
    /// [`Reason::DeadlineExceeded`] if it did not finish.
    pub async fn convert_stream(
        &self,
        stream: &str,
        kind: v1::StreamKind,
        home: &str,
    ) -> Result<v1::ConvertStreamResponse, SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let request = v1::ConvertStreamRequest { stream, kind: kind.into(), home: home.into() };
        call!(self.call_waiting_for_home_moves(CONVERSION_TIMEOUT), convert_stream, request)
            .map_err(|error| require_release_0_4(error, "convert a stream"))
    }

    /// Starts moving a live stream to `shards` shards or, with 0, to those that a new stream would get. Idempotent.
    /// [`v1::Stream::shard_move`] shows the progress.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the move is not possible now.
    pub async fn move_stream(&self, stream: &str, shards: u32) -> Result<v1::MoveStreamResponse, SdkError> {
        self.change_stream_move(stream, shards, false).await
    }

    /// Cancels a stream's move, and any change of its regions or priority that started it. Idempotent.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the tenant's regions require the move.
    pub async fn cancel_stream_move(&self, stream: &str) -> Result<v1::MoveStreamResponse, SdkError> {
        self.change_stream_move(stream, 0, true).await
    }

    async fn change_stream_move(
        &self,
        stream: &str,
        shards: u32,
        cancel: bool,
    ) -> Result<v1::MoveStreamResponse, SdkError> {
        let request =
            v1::MoveStreamRequest { stream: Some(self.client().stream_ref(stream).await?), shards, cancel };
        call!(self.call_waiting_for_home_moves(HOME_MOVE_TIMEOUT), move_stream, request)
            .map_err(|error| require_release_0_4(error, "move a stream"))
    }

    /// Switches the automatic failover of a home stream on or off. An ordered stream always has it.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the cluster has fewer than three regions and witnesses.
    pub async fn set_automatic_failover(
        &self,
        stream: &str,
        enabled: bool,
    ) -> Result<v1::MoveHomeResponse, SdkError> {
        let request = v1::MoveHomeRequest { automatic_failover: Some(enabled), ..Default::default() };
        self.change_home(stream, request).await
    }

    async fn change_home(
        &self,
        stream: &str,
        request: v1::MoveHomeRequest,
    ) -> Result<v1::MoveHomeResponse, SdkError> {
        let request =
            v1::MoveHomeRequest { stream: Some(self.client().stream_ref(stream).await?), ..request };
        call!(self.call_waiting_for_home_moves(HOME_MOVE_TIMEOUT), move_home, request)
    }

    /// Moves the homes of all streams, in all tenants, from one region to another, and then its active global
    /// groups and queues. The moves are forced if the region is unreachable. Idempotent, and can take minutes.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails. A failed move is not an error: check `failed_count` and `failed_group_count`.
    pub async fn fail_over_region(
        &self,
        request: v1::FailOverRegionRequest,
    ) -> Result<v1::FailOverRegionResponse, SdkError> {
        call!(self.call_waiting_for_home_moves(FAILOVER_TIMEOUT), fail_over_region, request)
    }

    /// Returns the homes, global groups and queues that failovers took from a region, with planned moves. Idempotent,
    /// and can take minutes.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails. A failed move is not an error: check the result of each transfer.
    pub async fn fail_back_region(
        &self,
        request: v1::FailBackRegionRequest,
    ) -> Result<v1::FailBackRegionResponse, SdkError> {
        let result = call!(self.call_waiting_for_home_moves(FAILOVER_TIMEOUT), fail_back_region, request);
        result.map_err(|error| require_release_0_4(error, "fail back"))
    }

    service!(call_for_excluded_commits, TopologyServiceClient, MAX_MESSAGE_BYTES);

    /// Lists the commits that forced moves have excluded from a home stream, with one part per transaction and
    /// partition. Merges all pages into one response.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionUnsupported`] if the node runs a release before 0.4.0.
    pub async fn list_excluded_commits(
        &self,
        stream: &str,
    ) -> Result<v1::ListExcludedCommitsResponse, SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let mut request = v1::ListExcludedCommitsRequest { stream, page_token: String::new() };
        let mut merged = v1::ListExcludedCommitsResponse::default();
        loop {
            let page = call!(self.call_for_excluded_commits, list_excluded_commits, request)
                .map_err(explain_old_node)?;
            merged.parts.extend(page.parts);
            merged.incomplete_origins.retain(|origin| !page.incomplete_origins.contains(origin));
            merged.incomplete_origins.extend(page.incomplete_origins);
            if page.next_page_token.is_empty() {
                return Ok(merged);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Reads the events of a part from [`Admin::list_excluded_commits`]. Returns fewer than `part.events` if some were
    /// deleted since, or if the node does not have them yet.
    ///
    /// # Errors
    /// [`ConsumeError`] if a request fails or a batch is damaged.
    pub async fn read_excluded_commit(
        &self,
        stream: &str,
        mut part: v1::ExcludedCommitPart,
    ) -> Result<Vec<ConsumedEvent>, ConsumeError> {
        let lane = Lane::try_from(&part.lane.unwrap_or_default())
            .map_err(|error| SdkError::Refused(error.into()))?;
        let (stream, mut events) = (self.client().stream_ref(stream).await?, Vec::new());
        while part.first < part.next {
            let request = v1::ReadExcludedCommitRequest { stream: Some(stream.clone()), part: Some(part) };
            let page = call!(self.call_for_excluded_commits, read_excluded_commit, request)
                .map_err(explain_old_node)?;
            for v1::Batch { base_offset, hlc, batch, .. } in page.batches {
                let records = decode_batch(clear_transactional_flag(batch), &BatchLimits::FOR_STORED_BATCHES)
                    .map_err(|fault| ConsumeError::Damaged { lane, offset: Offset(base_offset), fault })?;
                for Record { offset, event: Event { key, value, headers, timestamp } } in records {
                    events.push(ConsumedEvent {
                        lane,
                        offset,
                        hlc: Hlc(hlc),
                        timestamp,
                        key,
                        value,
                        headers,
                    });
                }
            }
            part.first = page.next;
        }
        Ok(events)
    }

    async fn call_waiting_for_home_moves<T, F>(
        &self,
        timeout: Duration,
        call: impl Fn(TopologyServiceClient<Channel>) -> F,
    ) -> Result<T, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let result =
            self.call_waiting_for_moves(timeout, |channel| call(TopologyServiceClient::new(channel))).await;
        result.map_err(|error| explain_unimplemented(error, "move a home"))
    }

    /// Makes a call that waits for moves. An attempt may take `timeout`, even if that exceeds the client's `retry_for`.
    pub(crate) async fn call_waiting_for_moves<T, F>(
        &self,
        timeout: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = |(_, channel)| {
            let response = call(channel);
            async move {
                match response.await {
                    Ok(response) => Ok(response.map(Ok)),
                    // Do not retry a move that timed out, because each attempt pauses the stream's publishers.
                    Err(status) => match ApiError::from_status(&status) {
                        Some(e) if e.reason == Reason::DeadlineExceeded => Ok(Response::new(Err(e))),
                        _ => Err(status),
                    },
                }
            }
        };
        self.client()
            .call_with_min_attempt_timeout(timeout, timeout, attempt)
            .await?
            .value
            .map_err(SdkError::Refused)
    }
}
