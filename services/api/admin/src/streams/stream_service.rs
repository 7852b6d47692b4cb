//! Implements the RPCs of `StreamService`.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_access::Resource;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{
    CatalogChange, CommandOutcome, CreateStream, HomeChange, NodeRow, ShardSetChange, StreamRow,
    StreamSettings, UpdateStream,
};
use meridian_types::limits::{EVENT_BYTES, event_bytes};
use meridian_types::settings::TieringPolicy;
use meridian_types::{NodeId, StreamName};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::admin::Admin;
use crate::operate::move_stream::{adopt_dead_letter_streams, wait_for_switch};
use crate::stream_message::{home_settings, stream_to_wire};
use crate::streams::settings::parse_settings;
use meridian_gateway::catalog_changes::{CATALOG_PROPOSE_TIMEOUT, DEFAULT_NODE_CONFIRMATION_TIMEOUT};
use meridian_groups::protection::check_no_protected_groups;
use meridian_transport::pages::PageCapacity;

/// Maximum time that a call waits for other nodes to confirm a change.
const MAX_NODE_CONFIRMATION_WAIT: Duration = Duration::from_secs(5);
const MAX_PAGE_SIZE: u32 = 1000;
/// Maximum attempts of an unconditional stream update. It is retried if another update lands between its read and its
/// write.
const MAX_UPDATE_ATTEMPTS: u32 = 100;

/// Returns the deadline for other nodes' confirmations, given the call's timeout.
fn node_confirmation_deadline(timeout_ms: u64) -> Instant {
    let wait_time = Duration::from_millis(timeout_ms) * 4 / 5;
    Instant::now()
        + if timeout_ms == 0 {
            DEFAULT_NODE_CONFIRMATION_TIMEOUT
        } else {
            wait_time.min(MAX_NODE_CONFIRMATION_WAIT)
        }
}

pub struct StreamApi(pub Admin);

impl StreamApi {
    fn unconfirmed_nodes_to_wire(&self, unconfirmed_node_ids: &BTreeSet<NodeId>) -> Vec<v1::UnheardNode> {
        let state = self.0.catalog().state();
        let region = |node: &NodeRow| state.region(node.region).map(|row| row.name.to_string());
        let nodes = unconfirmed_node_ids.iter().filter_map(|node| state.node(*node));
        nodes
            .map(|node| v1::UnheardNode { id: node.id.0, region: region(node).unwrap_or_default() })
            .collect()
    }

    /// Validates the settings and raises the cluster's feature level if they require it.
    async fn prepare_settings(
        &self,
        requested_settings: Option<v1::StreamSettings>,
    ) -> Result<StreamSettings, ApiError> {
        let settings = parse_settings(requested_settings, &self.0.catalog().state())?;
        if TieringPolicy::from_labels(&settings.labels).is_some() {
            self.0.gateway().raise_feature_level(FeatureLevel::V0_4).await?;
        }
        if settings.required_feature_level() > FeatureLevel::Initial {
            self.0.gateway().raise_feature_level(settings.required_feature_level()).await?;
        }
        if event_bytes(&settings.labels) > EVENT_BYTES {
            self.0.gateway().raise_feature_level(FeatureLevel::LargeEvents).await?;
        }
        Ok(settings)
    }

    /// Checks that a new stream with these settings can be stored in the regions of `source`.
    fn check_can_share_regions(
        &self,
        name: &StreamName,
        settings: &StreamSettings,
        source: &StreamRow,
    ) -> Result<(), ApiError> {
        let remedy = if !settings.regions.is_empty() && settings.regions != source.settings.regions {
            "leave `regions` unset"
        } else if settings.min_regions as usize > self.0.catalog().state().regions_of(source).len() {
            "lower `min_regions` to their number"
        } else {
            return Ok(());
        };
        let message = format!("stream {name} must have the regions of stream {}: {remedy}", source.name);
        Err(ApiError::new(Reason::InvalidArgument, message))
    }

    async fn create(&self, request: v1::CreateStreamRequest) -> Result<v1::CreateStreamResponse, ApiError> {
        let (principal, name) = self.0.gateway().authorize_stream(request.stream.as_ref())?;
        let deadline = node_confirmation_deadline(request.timeout_ms);
        let source_name = request.settings.as_ref().map(|settings| settings.dead_letters_of.clone());
        let mut source = None;
        if let Some(stream) = source_name.filter(|name| !name.is_empty()) {
            let reference = v1::StreamRef { stream, ..request.stream.unwrap_or_default() };
            source = Some(self.0.gateway().resolve_stream(Some(&reference)).await?.1);
        }
        let home = request.settings.as_ref().and_then(|settings| settings.home.clone());
        if home.is_some() && source.is_some() {
            let message = format!(
                "stream {name} cannot have both `home` and `dead_letters_of`; leave one of them unset"
            );
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        let settings = self.prepare_settings(request.settings).await?;
        if let Some(source) = &source {
            self.check_can_share_regions(&name, &settings, source)?;
        }
        let source = source.filter(|source| self.0.catalog().state().has_own_placement(source));
        let change = match (source, home) {
            (_, Some(mut home)) => {
                self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
                if home.region.is_empty() {
                    home.region = self.0.local_node().region.to_string();
                }
                CatalogChange::from_home_change(HomeChange::CreateStream(v1::CatalogCreateHomeStream {
                    tenant_id: principal.tenant.0,
                    name: name.to_string(),
                    settings: Some(v1::StreamSettings { home: Some(home), ..(&settings).into() }),
                }))
            }
            (Some(source), None) => CatalogChange::ShardSets(ShardSetChange::CreateDeadLetterStream {
                source: source.id,
                name,
                settings,
            }),
            (None, None) => {
                CatalogChange::CreateStream(CreateStream { tenant: principal.tenant, name, settings })
            }
        };
        let (outcome, unconfirmed_node_ids) =
            self.0.gateway().commit_change_with_deadlines(change, CATALOG_PROPOSE_TIMEOUT, deadline).await?;
        match outcome {
            CommandOutcome::StreamCreated { stream, is_new: created } => {
                let stream =
                    Some(stream_to_wire(&self.0.catalog().state(), principal.tenant_name.as_str(), &stream));
                Ok(v1::CreateStreamResponse {
                    stream,
                    created,
                    unheard: self.unconfirmed_nodes_to_wire(&unconfirmed_node_ids),
                })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn update_with_retries(
        &self,
        request: v1::UpdateStreamRequest,
    ) -> Result<v1::UpdateStreamResponse, ApiError> {
        for _ in 1..MAX_UPDATE_ATTEMPTS {
            match self.try_update(request.clone()).await {
                Err(error) if error.reason == Reason::VersionConflict && request.expected_version == 0 => {}
                result => return result,
            }
        }
        self.try_update(request).await
    }

    async fn try_update(
        &self,
        request: v1::UpdateStreamRequest,
    ) -> Result<v1::UpdateStreamResponse, ApiError> {
        let (principal, row) = self.0.gateway().resolve_stream(request.stream.as_ref()).await?;
        let current_home = home_settings(&self.0.catalog().state(), &row);
        let requested_home = request.settings.as_ref().and_then(|settings| settings.home.clone());
        let requested_home = requested_home.map(|home| v1::HomeSettings {
            automatic_failover: home.automatic_failover || home.global_order,
            ..home
        });
        if requested_home.is_some() && requested_home != current_home {
            let remedy = match current_home {
                Some(_) => "use `meridian stream move` or `meridian stream convert`",
                None => "use ConvertStream or `meridian stream convert` to give it one",
            };
            return Err(ApiError::new(
                Reason::InvalidArgument,
                format!("an update cannot change the home of stream {}: {remedy}", row.name),
            ));
        }
        // A request that does not set `regions` must not undo a concurrent change to them, so make the write
        // conditional on the version that was read.
        let keeps_regions = request.settings.as_ref().is_some_and(|settings| settings.regions.is_none());
        let may_change_regions =
            row.shard_set_shards.is_some() || self.0.catalog().state().has_feature_level(FeatureLevel::V0_4);
        let read_version = (keeps_regions && may_change_regions).then_some(row.version);
        let mut requested_settings = request.settings;
        if let Some(requested_settings) =
            requested_settings.as_mut().filter(|_| !request.has_region_retention)
        {
            // Preserve `region_retention`, because an older client omits it without meaning to clear it.
            requested_settings.region_retention = v1::StreamSettings::from(&row.settings).region_retention;
        }
        if let Some(requested_settings) = requested_settings.as_mut().filter(|_| !request.has_min_regions) {
            requested_settings.min_regions = row.settings.min_regions;
        }
        if let Some(requested_settings) = requested_settings.as_mut() {
            requested_settings.deletion_protection.get_or_insert(row.settings.deletion_protection);
            let current = v1::StreamSettings::from(&row.settings);
            requested_settings.regions = requested_settings.regions.take().or(current.regions);
            if requested_settings.priority == i32::from(v1::StreamPriority::Unspecified) {
                requested_settings.priority = current.priority;
            }
        }
        let settings = self.prepare_settings(requested_settings).await?;
        let changes_regions = settings.regions != row.settings.regions;
        if changes_regions && row.settings.regions.is_empty() {
            Box::pin(adopt_dead_letter_streams(&self.0, &row)).await?;
        }
        let expected_version =
            (request.expected_version > 0).then_some(request.expected_version).or(read_version);
        let change = CatalogChange::UpdateStream(UpdateStream { id: row.id, settings, expected_version });
        match self.0.gateway().commit_change(change).await? {
            CommandOutcome::StreamUpdated(stream) => {
                if changes_regions && row.shard_set_shards.is_some() {
                    let id = row.id;
                    Box::pin(wait_for_switch(&self.0, move |catalog| catalog.moves().get(id).is_some()))
                        .await;
                }
                let catalog = self.0.catalog().state();
                // The stream may have switched to other shards since the update.
                let current = catalog.stream(row.id).filter(|current| current.version == stream.version);
                let stream =
                    stream_to_wire(&catalog, principal.tenant_name.as_str(), current.unwrap_or(&stream));
                Ok(v1::UpdateStreamResponse { stream: Some(stream) })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn delete(&self, request: &v1::DeleteStreamRequest) -> Result<v1::DeleteStreamResponse, ApiError> {
        let deadline = node_confirmation_deadline(request.timeout_ms);
        let (_, row) =
            self.0.gateway().resolve_stream_with_id(request.stream.as_ref(), request.stream_id).await?;
        Box::pin(check_no_protected_groups(self.0.groups(), &row)).await?;
        self.0.enable_deletion_tracking().await;
        let end_offsets = self.0.end_offsets_before_deletion(&row).await;
        let (outcome, unconfirmed_node_ids) = self
            .0
            .gateway()
            .commit_change_with_deadlines(
                CatalogChange::DeleteStream(row.id),
                CATALOG_PROPOSE_TIMEOUT,
                deadline,
            )
            .await?;
        match outcome {
            CommandOutcome::StreamDeleted(stream) => {
                let unconfirmed_nodes = self.unconfirmed_nodes_to_wire(&unconfirmed_node_ids);
                self.0.record_deletion_acks(stream.id, unconfirmed_node_ids, end_offsets).await;
                Ok(v1::DeleteStreamResponse { unheard: unconfirmed_nodes })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    fn list(&self, request: &v1::ListStreamsRequest) -> Result<v1::ListStreamsResponse, ApiError> {
        let principal = self.0.gateway().authorize_tenant(&request.tenant)?;
        let previous_page_end = match request.page_token.as_str() {
            "" => None,
            token => Some(StreamName::new(token).map_err(|_| {
                ApiError::new(
                    Reason::InvalidArgument,
                    "invalid page_token: use the token from the previous ListStreams response",
                )
            })?),
        };
        let page_size =
            if request.page_size == 0 { MAX_PAGE_SIZE } else { request.page_size.min(MAX_PAGE_SIZE) }
                as usize;
        let state = self.0.catalog().state();
        let tenant = &principal.tenant_name;
        let can_see_all_streams = self.0.gateway().can_see(&Resource::Tenant(tenant.clone()));
        let should_list = |name: &StreamName| {
            contains_ignore_case(name.as_str(), &request.name_contains)
                && (can_see_all_streams || self.0.gateway().can_see_stream(tenant, name))
        };
        let visible_streams = |previous_page_end| {
            let names = state.stream_names(principal.tenant, previous_page_end);
            names.filter(|(name, _)| should_list(name))
        };
        let rows = visible_streams(previous_page_end.as_ref()).filter_map(|(_, id)| state.stream(id));
        let page =
            first_page_of_streams(rows.map(|row| stream_to_wire(&state, tenant.as_str(), row)), page_size);
        let total_streams = match can_see_all_streams && request.name_contains.is_empty() {
            true => state.stream_count(principal.tenant),
            false => visible_streams(None).count(),
        };
        Ok(v1::ListStreamsResponse { total: total_streams as u64, ..page })
    }
}

/// Returns whether `name` contains `substring`, ignoring ASCII case.
pub fn contains_ignore_case(name: &str, substring: &str) -> bool {
    let is_match = |window: &[u8]| window.eq_ignore_ascii_case(substring.as_bytes());
    substring.is_empty() || name.as_bytes().windows(substring.len()).any(is_match)
}

fn first_page_of_streams(
    streams: impl Iterator<Item = v1::Stream>,
    page_size: usize,
) -> v1::ListStreamsResponse {
    let (mut page, mut budget) = (v1::ListStreamsResponse::default(), PageCapacity::new(page_size));
    for stream in streams {
        if !budget.try_reserve(&stream) {
            let last_stream_name = page.streams.last().and_then(|stream| stream.name.as_ref());
            page.next_page_token = last_stream_name.map(|name| name.stream.clone()).unwrap_or_default();
            break;
        }
        page.streams.push(stream);
    }
    page
}

fn unexpected_outcome(outcome: &CommandOutcome) -> ApiError {
    ApiError::new(Reason::Internal, format!("unexpected response from the catalog: {outcome:?}"))
}

#[tonic::async_trait]
impl v1::stream_service_server::StreamService for StreamApi {
    async fn create_stream(
        &self,
        request: Request<v1::CreateStreamRequest>,
    ) -> Result<Response<v1::CreateStreamResponse>, Status> {
        self.0.gateway().to_grpc_response(self.create(request.into_inner()).await)
    }

    async fn get_stream(
        &self,
        request: Request<v1::GetStreamRequest>,
    ) -> Result<Response<v1::GetStreamResponse>, Status> {
        let result = self.0.gateway().resolve_stream(request.get_ref().stream.as_ref()).await;
        self.0.gateway().to_grpc_response(result.map(|(principal, row)| {
            let stream =
                Some(stream_to_wire(&self.0.catalog().state(), principal.tenant_name.as_str(), &row));
            v1::GetStreamResponse { stream }
        }))
    }

    async fn list_streams(
        &self,
        request: Request<v1::ListStreamsRequest>,
    ) -> Result<Response<v1::ListStreamsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list(request.get_ref()))
    }

    async fn update_stream(
        &self,
        request: Request<v1::UpdateStreamRequest>,
    ) -> Result<Response<v1::UpdateStreamResponse>, Status> {
        self.0.gateway().to_grpc_response(self.update_with_retries(request.into_inner()).await)
    }

    async fn delete_stream(
        &self,
        request: Request<v1::DeleteStreamRequest>,
    ) -> Result<Response<v1::DeleteStreamResponse>, Status> {
        self.0.gateway().to_grpc_response(self.delete(request.get_ref()).await)
    }

    async fn trim_stream(
        &self,
        request: Request<v1::TrimStreamRequest>,
    ) -> Result<Response<v1::TrimStreamResponse>, Status> {
        self.0.gateway().to_grpc_response(self.0.trim_before_cursor(request.into_inner()).await)
    }

    async fn list_deletions(
        &self,
        request: Request<v1::ListDeletionsRequest>,
    ) -> Result<Response<v1::ListDeletionsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.0.list_deletions(request.get_ref()).await)
    }

    async fn settle_deletion(
        &self,
        request: Request<v1::SettleDeletionRequest>,
    ) -> Result<Response<v1::SettleDeletionResponse>, Status> {
        self.0.gateway().to_grpc_response(self.0.settle_deletion(request.into_inner()).await)
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::Message as _;

    use super::*;
    use meridian_transport::pages::MAX_PAGE_BYTES;

    fn stream(number: usize, label_bytes: usize) -> v1::Stream {
        let labels = [("about".to_owned(), "x".repeat(label_bytes))].into();
        let settings = v1::StreamSettings { partitions: 1, labels, ..v1::StreamSettings::default() };
        let name = v1::StreamRef { tenant: "default".into(), stream: format!("s{number:03}") };
        v1::Stream { name: Some(name), settings: Some(settings), ..v1::Stream::default() }
    }

    /// Pages through `all_streams` and returns the number of streams on each page.
    fn page_sizes(all_streams: &[v1::Stream], page_size: usize) -> Vec<usize> {
        let (mut pages, mut token) = (Vec::new(), String::new());
        loop {
            let remaining_streams =
                all_streams.iter().filter(|stream| stream.name.as_ref().unwrap().stream > token);
            let page = first_page_of_streams(remaining_streams.cloned(), page_size);
            assert!(page.encoded_len() < 4 << 20);
            pages.push(page.streams.len());
            token = page.next_page_token;
            if token.is_empty() {
                return pages;
            }
        }
    }

    #[test]
    fn name_filter_matches_any_substring() {
        for substring in ["", "orders", "EU-", "s.e", "Orders.eu-1"] {
            assert!(contains_ignore_case("orders.EU-1", substring), "{substring}");
        }
        for substring in ["order ", "orders.eu-12", "ü"] {
            assert!(!contains_ignore_case("orders.EU-1", substring), "{substring}");
        }
    }

    #[test]
    fn page_respects_row_and_byte_limits() {
        let small_streams: Vec<_> = (0..10).map(|number| stream(number, 1)).collect();
        assert_eq!(page_sizes(&small_streams, 1000), [10]);
        assert_eq!(page_sizes(&small_streams, 5), [5, 5]);
        assert_eq!(page_sizes(&small_streams, 4), [4, 4, 2]);
        assert_eq!(page_sizes(&[], 4), [0]);
        let large_streams: Vec<_> = (0..400).map(|number| stream(number, 20_000)).collect();
        assert_eq!(page_sizes(&large_streams, 1000), [156, 156, 88]);
        let mut budget = PageCapacity::new(5);
        assert!(budget.try_reserve(&stream(1, 2 * MAX_PAGE_BYTES)) && !budget.try_reserve(&stream(2, 1)));
    }
}
