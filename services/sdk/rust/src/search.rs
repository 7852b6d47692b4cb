//! Searches a stream's events on a node.
//!
//! Matches are returned only together with the cursor that follows them. A search that continues from that cursor
//! therefore neither repeats nor skips a match.

use std::time::Duration;

use meridian_batch::Header;
use meridian_types::{Cursor, Hlc, Lane, Offset, Timestamp};
use meridian_wire::v1::search_events_response::Response;
use meridian_wire::v1::search_progress::End;
use meridian_wire::v1::search_service_client::SearchServiceClient;
use meridian_wire::{fault, v1};
use tonic::{Status, Streaming};

use crate::client::{Client, LivenessMonitor, MAX_MESSAGE_BYTES};
use crate::error::{explain_unimplemented, node_before_0_4_error};
use crate::{ConsumedEvent, Gap, SdkError};

/// The highest `limit` that a node accepts.
const MAX_MATCHES_PER_CALL: u32 = 10_000;

/// A search of one stream, created by [`Client::search`]. Drop it to stop the search.
pub struct Search {
    client: Client,
    /// The request, with the cursor of the last page.
    request: v1::SearchEventsRequest,
    remaining_matches: Option<u32>,
    call: Option<SearchCall>,
}

struct SearchCall {
    responses: Streaming<v1::SearchEventsResponse>,
    liveness: LivenessMonitor,
    scanned_events: u64,
    undecodable_events: u64,
    /// Whether the node has confirmed that it applies the request's filter.
    is_filtered: bool,
}

/// The results of a search since its previous page.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SearchPage {
    /// The matching events, each with its [stream offset](crate::Consumer::last_stream_offset) if it has one.
    pub matches: Vec<(ConsumedEvent, Option<Offset>)>,
    /// Offsets that could not be searched.
    pub gaps: Vec<Gap>,
    /// The number of offsets that the search has passed since its previous page.
    pub scanned_events: u64,
    /// The number of offsets that the search has yet to pass.
    pub remaining_events: u64,
    /// The number of events since the previous page that might match, but whose key or value could not be decoded.
    /// `None` if the node runs release 0.3.0, which skips such events without counting them.
    pub undecodable_events: Option<u64>,
    /// The position of an event that could not be decoded, on this page or an earlier one, and the reason.
    pub decode_error: Option<String>,
    /// The position after this page.
    pub cursor: Cursor,
    /// Why the search ended, or `None` if more pages follow.
    pub end: Option<End>,
}

impl Client {
    /// Creates a search for the events of `stream` that match `request`. It starts with [`Search::next_page`].
    ///
    /// `request.stream` is ignored. `request.limit` can be any number, and 0 means no limit.
    ///
    /// # Errors
    /// [`SdkError`], for example if the stream name is invalid.
    pub async fn search(
        &self,
        stream: &str,
        mut request: v1::SearchEventsRequest,
    ) -> Result<Search, SdkError> {
        request.stream = Some(self.stream_ref(stream).await?);
        let remaining_matches = (request.limit > 0).then_some(request.limit);
        Ok(Search { client: self.clone(), request, remaining_matches, call: None })
    }
}

impl Search {
    /// Returns the next page, which can be empty. Call it until a page has an [`end`](SearchPage::end). Further calls
    /// continue the search, with the same limit. Cancel-safe.
    ///
    /// # Errors
    /// [`SdkError`], for example if a condition is invalid, no node is reachable, or the request has a decoder or a
    /// filter that the node is too old for.
    pub async fn next_page(&mut self) -> Result<SearchPage, SdkError> {
        loop {
            let mut call = match self.call.take() {
                Some(call) => call,
                None => Box::pin(self.open_call()).await?,
            };
            let mut page = match call.read_page(self.client.endpoints()).await {
                Ok(page) => page,
                // Only a call that advanced is resumed, so a lasting fault fails the next one.
                Err(_) if call.scanned_events > 0 => continue,
                Err(error) => return Err(error),
            };
            // A node that does not count undecodable events also ignores the decoders.
            if page.undecodable_events.is_none()
                && (self.request.key_decoder, self.request.value_decoder) != (0, 0)
            {
                return Err(node_before_0_4_error("search with a key or value decoder").into());
            }
            if !self.request.filter.is_empty() && !call.is_filtered {
                return Err(node_before_0_4_error("search with a filter").into());
            }
            self.request.cursor = page.cursor.to_bytes().into();
            self.call = page.end.is_none().then_some(call);
            // The limit of one call does not end the search.
            page.end = page.end.filter(|end| *end != End::Limit);
            if let Some(remaining) = &mut self.remaining_matches {
                *remaining = remaining.saturating_sub(page.matches.len() as u32);
                if *remaining == 0 {
                    *remaining = self.request.limit;
                    page.end = page.end.or(Some(End::Limit));
                    self.call = None;
                }
            }
            return Ok(page);
        }
    }

    // Takes `&mut self` because `Search` is not `Sync`, and the future must be `Send`.
    async fn open_call(&mut self) -> Result<SearchCall, SdkError> {
        let (client, request) = (&self.client, &self.request);
        let limit = self.remaining_matches.unwrap_or(u32::MAX).min(MAX_MATCHES_PER_CALL);
        let outcome = client.call_with_node_index(client.options().attempt_timeout, |(node, _)| {
            // On the shared connection, unread matches would block the client's other calls.
            let channel = client.dedicated_channel(node);
            let request = v1::SearchEventsRequest { limit, ..request.clone() };
            async move {
                let mut service =
                    SearchServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
                let response = service.search_events(request).await?;
                let liveness = LivenessMonitor::new(channel);
                Ok::<_, Status>(response.map(|responses| SearchCall {
                    responses,
                    liveness,
                    scanned_events: 0,
                    undecodable_events: 0,
                    is_filtered: false,
                }))
            }
        });
        Ok(outcome.await.map_err(|error| explain_unimplemented(error, "search events"))?.value)
    }
}

impl SearchCall {
    /// Reads up to and including the next progress message.
    async fn read_page(&mut self, endpoints: &str) -> Result<SearchPage, SdkError> {
        let (mut matches, mut gaps) = (Vec::new(), Vec::new());
        let progress = loop {
            self.liveness.record_activity();
            let message = tokio::select! {
                biased;
                message = self.responses.message() => message,
                status = self.liveness.wait_until_unresponsive() => Err(status),
            };
            let message = message
                .map_err(|status| {
                    SdkError::from_failure(fault::classify_status(&status), endpoints, Duration::ZERO)
                })?
                .ok_or_else(|| protocol_error("the search ended without a result"))?;
            match message.response {
                Some(Response::Matches(events)) => matches.extend(parse_matches(events)?),
                Some(Response::Gap(v1::Gap { lane, first, next, reason })) => {
                    gaps.push(Gap {
                        lane: parse_lane(lane.as_ref())?,
                        first: Offset(first),
                        next: Offset(next),
                        reason,
                    });
                }
                Some(Response::Progress(progress)) => break progress,
                None => {}
            }
        };
        let page = SearchPage {
            matches,
            gaps,
            scanned_events: progress.scanned_events.saturating_sub(self.scanned_events),
            remaining_events: progress.total_events.saturating_sub(progress.scanned_events),
            undecodable_events: progress
                .undecodable_events
                .map(|count| count.saturating_sub(self.undecodable_events)),
            decode_error: Some(progress.first_decode_error.clone()).filter(|error| !error.is_empty()),
            cursor: Cursor::from_bytes(&progress.cursor).map_err(protocol_error)?,
            end: (progress.end() != End::Unspecified).then_some(progress.end()),
        };
        self.is_filtered = progress.filtered;
        self.scanned_events = progress.scanned_events;
        self.undecodable_events = progress.undecodable_events.unwrap_or(0);
        Ok(page)
    }
}

fn parse_matches(message: v1::Events) -> Result<Vec<(ConsumedEvent, Option<Offset>)>, SdkError> {
    let (lane, hlc, delta) =
        (parse_lane(message.lane.as_ref())?, Hlc(message.hlc), message.stream_offset_delta);
    let matches = message.events.into_iter().map(|event| {
        let stream_offset = delta.and_then(|delta| delta.checked_add(event.offset)).map(Offset);
        let headers = event.headers.into_iter().map(|header| Header { key: header.key, value: header.value });
        let event = ConsumedEvent {
            lane,
            offset: Offset(event.offset),
            hlc,
            timestamp: Timestamp(event.timestamp_ms),
            key: event.key,
            value: event.value,
            headers: headers.collect(),
        };
        (event, stream_offset)
    });
    Ok(matches.collect())
}

fn parse_lane(message: Option<&v1::Lane>) -> Result<Lane, SdkError> {
    let lane = message.ok_or_else(|| protocol_error("a message has no lane"))?;
    Lane::try_from(lane).map_err(protocol_error)
}

fn protocol_error(fault: impl std::fmt::Display) -> SdkError {
    SdkError::Protocol(fault.to_string())
}
