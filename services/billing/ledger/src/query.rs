//! Answers usage queries from the ledger. Resolves ids to names and organisations, and sums the rows that have the same
//! name.
//!
//! Visibility is checked for each tenant and day: the result includes only the usage that the caller may see.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use meridian_rating::{Day, Meter, Month, UsageQuantity};
use meridian_types::{RegionId, TenantId};
use meridian_wire::{ApiError, Reason, v1};

use crate::facts::BillingHistory;
use crate::ledger::Ledger;

const DEFAULT_PAGE_ROWS: u32 = 1_000;
const MAX_PAGE_ROWS: u32 = 10_000;
const MAX_ADJUSTMENTS_PER_RESPONSE: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GroupByDimension {
    Organisation,
    Tenant,
    Stream,
    Region,
    Principal,
    Day,
}

impl GroupByDimension {
    fn parse(request: &v1::GetUsageRequest) -> Result<Vec<Self>, ApiError> {
        let invalid_argument = |message: String| Err(ApiError::new(Reason::InvalidArgument, message));
        let mut dimensions = Vec::new();
        for name in &request.by {
            let dimension = match name.as_str() {
                "organisation" => Self::Organisation,
                "tenant" => Self::Tenant,
                "stream" => Self::Stream,
                "region" => Self::Region,
                "principal" => Self::Principal,
                "day" => Self::Day,
                _ => {
                    return invalid_argument(format!(
                        "cannot group usage by {name:?}: expected organisation, tenant, stream, region, \
                         principal or day"
                    ));
                }
            };
            if dimensions.contains(&dimension) {
                return invalid_argument(format!("{name} is specified twice; specify it once"));
            }
            dimensions.push(dimension);
        }
        if dimensions.contains(&Self::Day) && Self::needs_per_stream_detail(&dimensions, request) {
            return invalid_argument(
                "cannot group usage by day together with stream or principal: usage per stream or \
                 principal is recorded only by month"
                    .to_owned(),
            );
        }
        Ok(dimensions)
    }

    fn needs_per_stream_detail(dimensions: &[Self], request: &v1::GetUsageRequest) -> bool {
        dimensions.contains(&Self::Stream)
            || dimensions.contains(&Self::Principal)
            || !request.stream.is_empty()
    }
}

/// The values by which a usage quantity can be grouped or filtered.
#[derive(Clone, Copy)]
struct UsageLabels<'a> {
    organisation: &'a str,
    tenant: &'a str,
    region: RegionId,
    stream: &'a str,
    principal: &'a str,
    day: Option<Day>,
}

struct UsageQuery<'a> {
    billing_history: &'a BillingHistory,
    request: &'a v1::GetUsageRequest,
    group_by: Vec<GroupByDimension>,
    is_tenant_day_visible: &'a dyn Fn(TenantId, Day) -> bool,
    quantities_by_group: BTreeMap<Vec<String>, [UsageQuantity; Meter::ALL.len()]>,
}

fn matches_filter(filter: &str, name: &str) -> bool {
    filter.is_empty() || filter == name
}

impl<'a> UsageQuery<'a> {
    /// Returns the name of the organisation that is billed for `tenant` on `day`, or an empty string if there is none.
    /// Returns `None` if the query's organisation filter excludes that name, or the caller may not see the tenant's
    /// usage on that day.
    fn visible_owner_name(&self, tenant: TenantId, day: Day) -> Option<&'a str> {
        let owner = self
            .billing_history
            .billing_owner(tenant, day)
            .and_then(|id| self.billing_history.organisation(id));
        let name = owner.map_or("", |owner| owner.newest_version().name.as_str());
        (matches_filter(&self.request.organisation, name) && (self.is_tenant_day_visible)(tenant, day))
            .then_some(name)
    }

    fn matches_region(&self, region: RegionId) -> bool {
        self.request.region.is_empty()
            || self.request.region == self.billing_history.region_display_name(region)
    }

    fn add_usage(&mut self, labels: UsageLabels<'_>, meter: Meter, quantity: UsageQuantity) {
        if quantity == 0
            || !matches_filter(&self.request.stream, labels.stream)
            || !self.matches_region(labels.region)
        {
            return;
        }
        let group_key_for = |dimension: &GroupByDimension| match dimension {
            GroupByDimension::Organisation => labels.organisation.to_owned(),
            GroupByDimension::Tenant => labels.tenant.to_owned(),
            GroupByDimension::Stream
                if labels.stream.is_empty() || self.group_by.contains(&GroupByDimension::Tenant) =>
            {
                labels.stream.to_owned()
            }
            // Prefix the stream with its tenant, because different tenants may have streams with the same name.
            GroupByDimension::Stream => format!("{}/{}", labels.tenant, labels.stream),
            GroupByDimension::Region => self.billing_history.region_display_name(labels.region),
            GroupByDimension::Principal => labels.principal.to_owned(),
            GroupByDimension::Day => labels.day.map(|day| day.to_string()).unwrap_or_default(),
        };
        let sum = &mut self
            .quantities_by_group
            .entry(self.group_by.iter().map(group_key_for).collect())
            .or_default()[meter as usize];
        *sum = sum.saturating_add(quantity);
    }

    fn add_tenant_usage(&mut self, ledger: &Ledger, id: TenantId, month: Month) {
        let tenant = self.billing_history.tenant_display_name(id);
        if !matches_filter(&self.request.tenant, &tenant) {
            return;
        }
        let daily_rows = ledger.daily_usage(id, month);
        let days_with_usage = month
            .days()
            .filter(|day| daily_rows.iter().any(|row| row.daily_quantities[day.index_in_month()] > 0));
        let days: Vec<(Day, Option<&str>)> =
            days_with_usage.map(|day| (day, self.visible_owner_name(id, day))).collect();
        let make_labels = |organisation, region| UsageLabels {
            organisation,
            tenant: &tenant,
            region,
            stream: "",
            principal: "",
            day: None,
        };

        // Usage by stream and principal is stored per month, so it cannot be split by day. Show that detail only if
        // the caller may see every day of the month, and all those days fall into the same result row. Otherwise
        // report the usage without a stream.
        let by_organisation = self.group_by.contains(&GroupByDimension::Organisation);
        if GroupByDimension::needs_per_stream_detail(&self.group_by, self.request)
            && let Some(&(_, Some(first_owner))) = days.first()
            && days
                .iter()
                .all(|(_, owner)| owner.is_some_and(|owner| owner == first_owner || !by_organisation))
        {
            for row in ledger.usage_by_stream_and_principal(id, month) {
                let stream = row
                    .stream
                    .map(|stream| self.billing_history.stream_display_name(stream))
                    .unwrap_or_default();
                let principal = row.principal.as_deref().unwrap_or_default();
                self.add_usage(
                    UsageLabels { stream: &stream, principal, ..make_labels(first_owner, row.region) },
                    row.meter,
                    row.quantity,
                );
            }
            return;
        }
        let by_day = self.group_by.contains(&GroupByDimension::Day);
        for run in days.chunk_by(|(_, left), (_, right)| left == right && !by_day) {
            let Some(&(day, Some(owner))) = run.first() else { continue };
            for row in &daily_rows {
                let quantity = run.iter().map(|(day, _)| row.daily_quantities[day.index_in_month()]).sum();
                self.add_usage(
                    UsageLabels { day: Some(day), ..make_labels(owner, row.region) },
                    row.meter,
                    quantity,
                );
            }
        }
    }

    fn recent_adjustments(&self, ledger: &Ledger, month: Month) -> Vec<v1::UsageAdjustment> {
        let mut newest_adjustments = Vec::new();
        for (_, region) in ledger.regions.iter().filter(|(id, _)| self.matches_region(**id)) {
            let month_adjustments = region.accounts.adjustments.get(&month).into_iter().flatten().rev();
            let visible_adjustments = month_adjustments.filter(|adjustment| {
                matches_filter(
                    &self.request.tenant,
                    &self.billing_history.tenant_display_name(adjustment.tenant),
                ) && self.visible_owner_name(adjustment.tenant, Day::of(adjustment.window_start)).is_some()
            });
            newest_adjustments.extend(visible_adjustments.take(MAX_ADJUSTMENTS_PER_RESPONSE));
        }
        newest_adjustments.sort_by_key(|adjustment| Reverse(adjustment.recorded_in_window_start));
        let rows = newest_adjustments.into_iter().take(MAX_ADJUSTMENTS_PER_RESPONSE).map(|adjustment| {
            v1::UsageAdjustment {
                tenant: self.billing_history.tenant_display_name(adjustment.tenant),
                region: self.billing_history.region_display_name(adjustment.frame.origin.region),
                meter: adjustment.meter.to_string(),
                window_ms: adjustment.window_start.0,
                booked_ms: adjustment.recorded_in_window_start.0,
                counted: adjustment.quantity.to_string(),
                reason: adjustment.reason.to_string(),
            }
        });
        rows.collect()
    }
}

/// Builds a page token from the group keys of the previous page's last row, so that new rows do not shift pages. Tokens
/// sort like their keys.
fn encode_page_token(keys: &[String]) -> String {
    let mut token = String::new();
    for key in keys {
        for byte in key.bytes() {
            write!(token, "{byte:02x}").ok();
        }
        token.push('.');
    }
    token
}

impl Ledger {
    /// Returns the usage in `month`, including open windows. A tenant's usage on a day is included only if `is_tenant_day_visible`
    /// returns `true` for that tenant and day. The request's `month` field is ignored.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an unknown dimension, for combining days with streams or principals, and for a page token
    /// from another request.
    pub fn usage(
        &self,
        request: &v1::GetUsageRequest,
        month: Month,
        is_tenant_day_visible: &dyn Fn(TenantId, Day) -> bool,
    ) -> Result<v1::GetUsageResponse, ApiError> {
        let mut query = UsageQuery {
            billing_history: self.billing_history(),
            request,
            group_by: GroupByDimension::parse(request)?,
            is_tenant_day_visible,
            quantities_by_group: BTreeMap::new(),
        };
        let requested_page_token = request.page_token.as_str();
        let is_valid_token = requested_page_token.ends_with('.')
            && requested_page_token.matches('.').count() == query.group_by.len()
            && requested_page_token.bytes().all(|byte| byte == b'.' || byte.is_ascii_hexdigit());
        if !requested_page_token.is_empty() && !is_valid_token {
            let message = "the page token does not belong to this request; retry without it";
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        for tenant in self.tenants() {
            query.add_tenant_usage(self, tenant, month);
        }
        let adjustments = query.recent_adjustments(self, month);

        let page_size =
            if request.page_size == 0 { DEFAULT_PAGE_ROWS } else { request.page_size.min(MAX_PAGE_ROWS) };
        let mut remaining_rows = query.quantities_by_group.into_iter().skip_while(|(keys, _)| {
            !requested_page_token.is_empty() && encode_page_token(keys).as_str() <= requested_page_token
        });
        let to_usage_row = |(keys, sums): (Vec<String>, [UsageQuantity; Meter::ALL.len()])| {
            let nonzero_meters = Meter::ALL.into_iter().zip(sums).filter(|(_, quantity)| *quantity > 0);
            v1::UsageRow {
                keys,
                counted: nonzero_meters
                    .map(|(meter, quantity)| (meter.to_string(), quantity.to_string()))
                    .collect(),
            }
        };
        let rows: Vec<_> = remaining_rows.by_ref().take(page_size as usize).map(to_usage_row).collect();
        let next_page_token = remaining_rows
            .next()
            .and(rows.last())
            .map(|last_row| encode_page_token(&last_row.keys))
            .unwrap_or_default();
        let sealed_through_ms = self.sealed_through().0;
        Ok(v1::GetUsageResponse {
            month: month.to_string(),
            rows,
            next_page_token,
            sealed_through_ms,
            adjustments,
        })
    }
}
