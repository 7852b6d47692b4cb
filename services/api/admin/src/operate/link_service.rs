//! The RPCs of LinkService, which list, preview and change the settings of the links between regions.

use std::sync::Arc;

use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, FeatureLevel, LinkSettings, RegionRow, StreamRow, UpdateLink,
};
use meridian_overview::{FULL_RESOLUTION_RETENTION_MS, GapForecast};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use super::overview::get_world::cluster_overview;
use crate::admin::Admin;
use crate::consequences::link_pause::PausedLink;

/// Maximum number of blocked streams that a preview names.
const MAX_LISTED_BLOCKED_STREAMS: usize = 10;
const MAX_TENANT_WARNINGS: usize = 10;

pub struct LinkApi(pub Admin);

#[tonic::async_trait]
impl v1::link_service_server::LinkService for LinkApi {
    async fn list_links(
        &self,
        _: Request<v1::ListLinksRequest>,
    ) -> Result<Response<v1::ListLinksResponse>, Status> {
        self.0.gateway().to_grpc_response(list_links(&self.0))
    }

    async fn preview_link_update(
        &self,
        request: Request<v1::PreviewLinkUpdateRequest>,
    ) -> Result<Response<v1::PreviewLinkUpdateResponse>, Status> {
        self.0.gateway().to_grpc_response(compute_link_update_preview(&self.0, request.into_inner()).await)
    }

    async fn update_link(
        &self,
        request: Request<v1::UpdateLinkRequest>,
    ) -> Result<Response<v1::UpdateLinkResponse>, Status> {
        self.0.gateway().to_grpc_response(update_link(&self.0, request.into_inner()).await)
    }
}

/// The two ends of a link: the origin region, and the region that mirrors it.
struct LinkDirection {
    origin_region: Arc<RegionRow>,
    mirror_region: Arc<RegionRow>,
}

impl LinkDirection {
    fn find(state: &Catalog, origin: &str, region: &str) -> Result<Self, ApiError> {
        let no_link = |reason: String| {
            let message = format!("there is no link from {origin:?} to {region:?}: {reason}");
            ApiError::new(Reason::InvalidArgument, message)
        };
        let find_region = |name: &str| {
            state.event_storing_regions().find(|row| row.name.as_str() == name).cloned().ok_or_else(|| {
                let names: Vec<&str> = state.event_storing_regions().map(|row| row.name.as_str()).collect();
                no_link(format!("{name:?} is not one of the regions that store events: {}", names.join(", ")))
            })
        };
        let (origin_region, mirror_region) = (find_region(origin)?, find_region(region)?);
        if origin_region.id == mirror_region.id {
            return Err(no_link("name two different regions".to_owned()));
        }
        Ok(Self { origin_region, mirror_region })
    }

    fn settings(&self, state: &Catalog) -> LinkSettings {
        state.link_settings(self.origin_region.id, self.mirror_region.id)
    }

    fn settings_to_wire(&self, settings: LinkSettings, now: Timestamp) -> v1::LinkSettings {
        let pause = settings.pause.filter(|_| settings.is_paused(now));
        v1::LinkSettings {
            origin: self.origin_region.name.to_string(),
            region: self.mirror_region.name.to_string(),
            max_bytes_per_second: settings.max_bytes_per_second,
            compression: settings.is_compression_enabled,
            paused: pause.is_some(),
            paused_until_ms: pause.and_then(|pause| pause.until).map(|until| until.0),
        }
    }
}

fn stream_ref(state: &Catalog, stream: &StreamRow) -> v1::StreamRef {
    let tenant = state.tenant(stream.tenant).map(|tenant| tenant.name.to_string()).unwrap_or_default();
    v1::StreamRef { tenant, stream: stream.name.to_string() }
}

fn list_links(admin: &Admin) -> Result<v1::ListLinksResponse, ApiError> {
    admin.check_serves_reads()?;
    let (state, now) = (admin.catalog().state(), admin.clock().now());
    let mut links = Vec::new();
    for from in state.event_storing_regions() {
        for to in state.event_storing_regions().filter(|to| to.id != from.id) {
            let direction = LinkDirection { origin_region: Arc::clone(from), mirror_region: Arc::clone(to) };
            links.push(direction.settings_to_wire(direction.settings(&state), now));
        }
    }
    Ok(v1::ListLinksResponse { links })
}

async fn update_link(
    admin: &Admin,
    request: v1::UpdateLinkRequest,
) -> Result<v1::UpdateLinkResponse, ApiError> {
    admin.check_ready()?;
    let (state, update) = (admin.catalog().state(), request.update.unwrap_or_default());
    let direction = LinkDirection::find(&state, &request.origin, &request.region)?;
    // Validate first, so that an invalid request does not raise the feature level.
    direction.settings(&state).with_update(&update, admin.clock().now())?;
    admin.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
    let change =
        UpdateLink { from_region: direction.origin_region.id, to_region: direction.mirror_region.id, update };
    match admin.gateway().commit_change(CatalogChange::UpdateLink(change)).await? {
        CommandOutcome::LinkUpdated(changed) => {
            let settings = direction.settings(&admin.catalog().state());
            let link = Some(direction.settings_to_wire(settings, admin.clock().now()));
            Ok(v1::UpdateLinkResponse { link, changed })
        }
        other => {
            Err(ApiError::new(Reason::Internal, format!("unexpected reply from the catalog: {other:?}")))
        }
    }
}

async fn compute_link_update_preview(
    admin: &Admin,
    request: v1::PreviewLinkUpdateRequest,
) -> Result<v1::PreviewLinkUpdateResponse, ApiError> {
    let overview =
        cluster_overview(admin, &v1::GetWorldRequest { history_ms: FULL_RESOLUTION_RETENTION_MS }).await?;
    let (state, now) = (admin.catalog().state(), admin.clock().now());
    let direction = LinkDirection::find(&state, &request.origin, &request.region)?;
    let settings = direction.settings(&state).with_update(&request.update.unwrap_or_default(), now)?;
    let link = direction.settings_to_wire(settings, now);

    let pause_ms = match link.paused {
        true => link.paused_until_ms.map(|until| until.saturating_sub(now.0)),
        false => Some(0),
    };
    let status = overview.links.iter().find(|row| row.origin == link.origin && row.region == link.region);
    let origin = overview.regions.iter().find(|region| region.name == link.origin);
    let forecast =
        origin.and_then(|origin| GapForecast::new(origin, status, pause_ms, link.max_bytes_per_second));
    let paused =
        PausedLink { catalog: &state, from: direction.origin_region.id, to: direction.mirror_region.id, now };
    let gaps = state.streams().filter(|row| paused.carries(row)).filter_map(|stream| {
        let (retention_ms, retention_bytes) =
            stream.settings.retention_ms_and_bytes_in(&direction.origin_region.name);
        Some((forecast?.ms_until_gap(retention_ms, retention_bytes)?, stream))
    });
    let first_gap = gaps.min_by_key(|(ms, _)| *ms);
    let blocked_streams =
        state.streams().filter(|row| link.paused && paused.carries(row) && paused.blocks_publishes(row));
    let blocked_streams =
        blocked_streams.take(MAX_LISTED_BLOCKED_STREAMS).map(|row| stream_ref(&state, row)).collect();
    let domains = state.homes().domains().filter(|_| link.paused);
    let tenant_warnings = domains
        .filter_map(|domain| Some(paused.consequence_for_domain(domain)?.message))
        .take(MAX_TENANT_WARNINGS)
        .collect();
    Ok(v1::PreviewLinkUpdateResponse {
        link: Some(link),
        published_bytes_per_second: forecast.map(|forecast| forecast.publish_bytes_per_sec as u64),
        held_limit_bytes: forecast.map(|forecast| forecast.retention_hold_bytes),
        gap_at_ms: first_gap.map(|(ms, _)| now.0.saturating_add(ms)),
        gap_stream: first_gap.map(|(_, stream)| stream_ref(&state, stream)),
        blocked_streams,
        tenant_warnings,
    })
}
