//! Answers usage queries by resolving ids to names and organisations, and summing rows with the same name.
//!
//! A tenant's day is never returned unless the caller is allowed to see it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use meridian_rating::{Counted, Day, Meter, Month};
use meridian_types::{RegionId, TenantId};
use meridian_wire::{ApiError, Reason, v1};

use crate::books::Books;
use crate::facts::Facts;

const PAGE_ROWS: u32 = 1_000;
const MAX_PAGE_ROWS: u32 = 10_000;
const ADJUSTMENTS: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Organisation,
    Tenant,
    Stream,
    Region,
    Principal,
    Day,
}

impl By {
    fn parse(request: &v1::GetUsageRequest) -> Result<Vec<Self>, ApiError> {
        let refuse = |message: String| Err(ApiError::new(Reason::InvalidArgument, message));
        let mut all = Vec::new();
        for word in &request.by {
            let by = match word.as_str() {
                "organisation" => Self::Organisation,
                "tenant" => Self::Tenant,
                "stream" => Self::Stream,
                "region" => Self::Region,
                "principal" => Self::Principal,
                "day" => Self::Day,
                _ => {
                    return refuse(format!(
                        "cannot group usage by {word:?}: expected organisation, tenant, stream, region, \
                         principal or day"
                    ));
                }
            };
            if all.contains(&by) {
                return refuse(format!("{word} is specified twice; specify it once"));
            }
            all.push(by);
        }
        if all.contains(&Self::Day) && Self::needs_detail(&all, request) {
            return refuse(
                "usage per stream or principal is recorded by month, not by day; do not combine day with \
                 stream or principal"
                    .to_owned(),
            );
        }
        Ok(all)
    }

    fn needs_detail(all: &[Self], request: &v1::GetUsageRequest) -> bool {
        all.contains(&Self::Stream) || all.contains(&Self::Principal) || !request.stream.is_empty()
    }
}

/// The dimension values of a piece of usage.
#[derive(Clone, Copy)]
struct Place<'a> {
    organisation: &'a str,
    tenant: &'a str,
    region: RegionId,
    stream: &'a str,
    principal: &'a str,
    day: Option<Day>,
}

struct Query<'a> {
    facts: &'a Facts,
    request: &'a v1::GetUsageRequest,
    by: Vec<By>,
    sees: &'a dyn Fn(TenantId, Day) -> bool,
    rows: BTreeMap<Vec<String>, [Counted; 6]>,
}

fn passes(filter: &str, name: &str) -> bool {
    filter.is_empty() || filter == name
}

impl<'a> Query<'a> {
    /// Returns the name of the organisation that owns a tenant's day, or an empty string if there is none. `None` if
    /// the day is filtered out or not visible.
    fn owner(&self, tenant: TenantId, day: Day) -> Option<&'a str> {
        let owner = self.facts.owner(tenant, day).and_then(|id| self.facts.organisation(id));
        let name = owner.map_or("", |owner| owner.newest().name.as_str());
        (passes(&self.request.organisation, name) && (self.sees)(tenant, day)).then_some(name)
    }

    fn has_region(&self, region: RegionId) -> bool {
        self.request.region.is_empty() || self.request.region == self.facts.region_label(region)
    }

    fn add(&mut self, place: Place<'_>, meter: Meter, counted: Counted) {
        if counted == 0 || !passes(&self.request.stream, place.stream) || !self.has_region(place.region) {
            return;
        }
        let key = |by: &By| match by {
            By::Organisation => place.organisation.to_owned(),
            By::Tenant => place.tenant.to_owned(),
            By::Stream if place.stream.is_empty() || self.by.contains(&By::Tenant) => place.stream.to_owned(),
            // Different tenants may have streams with the same name.
            By::Stream => format!("{}/{}", place.tenant, place.stream),
            By::Region => self.facts.region_label(place.region),
            By::Principal => place.principal.to_owned(),
            By::Day => place.day.map(|day| day.to_string()).unwrap_or_default(),
        };
        let sum = &mut self.rows.entry(self.by.iter().map(key).collect()).or_default()[meter as usize];
        *sum = sum.saturating_add(counted);
    }

    fn add_tenant(&mut self, books: &Books, id: TenantId, month: Month) {
        let tenant = self.facts.tenant_label(id);
        if !passes(&self.request.tenant, &tenant) {
            return;
        }
        let daily = books.days(id, month);
        let used = month.days().filter(|day| daily.iter().any(|row| row.days[day.index()] > 0));
        let days: Vec<(Day, Option<&str>)> = used.map(|day| (day, self.owner(id, day))).collect();
        let place = |organisation, region| Place {
            organisation,
            tenant: &tenant,
            region,
            stream: "",
            principal: "",
            day: None,
        };

        // Details are stored per month, so they are shown only if all days of the month fall into one row. Otherwise
        // the usage has no stream.
        let by_organisation = self.by.contains(&By::Organisation);
        if By::needs_detail(&self.by, self.request)
            && let Some(&(_, Some(first))) = days.first()
            && days.iter().all(|(_, owner)| owner.is_some_and(|owner| owner == first || !by_organisation))
        {
            for row in books.detail(id, month) {
                let stream = row.stream.map(|stream| self.facts.stream_label(stream)).unwrap_or_default();
                let principal = row.principal.unwrap_or_default();
                self.add(
                    Place { stream: &stream, principal, ..place(first, row.region) },
                    row.meter,
                    row.counted,
                );
            }
            return;
        }
        let by_day = self.by.contains(&By::Day);
        for run in days.chunk_by(|(_, one), (_, other)| one == other && !by_day) {
            let Some(&(day, Some(owner))) = run.first() else { continue };
            for row in &daily {
                let counted = run.iter().map(|(day, _)| row.days[day.index()]).sum();
                self.add(Place { day: Some(day), ..place(owner, row.region) }, row.meter, counted);
            }
        }
    }

    fn adjustments(&self, books: &Books, month: Month) -> Vec<v1::UsageAdjustment> {
        let mut newest = Vec::new();
        for (_, region) in books.regions.iter().filter(|(id, _)| self.has_region(**id)) {
            let all = region.accounts.adjustments.get(&month).into_iter().flatten().rev();
            let concerned = all.filter(|adjusted| {
                passes(&self.request.tenant, &self.facts.tenant_label(adjusted.tenant))
                    && self.owner(adjusted.tenant, Day::of(adjusted.window)).is_some()
            });
            newest.extend(concerned.take(ADJUSTMENTS));
        }
        newest.sort_by_key(|adjusted| Reverse(adjusted.booked));
        let shown = newest.into_iter().take(ADJUSTMENTS).map(|adjusted| v1::UsageAdjustment {
            tenant: self.facts.tenant_label(adjusted.tenant),
            region: self.facts.region_label(adjusted.frame.origin.region),
            meter: adjusted.meter.to_string(),
            window_ms: adjusted.window.0,
            booked_ms: adjusted.booked.0,
            counted: adjusted.counted.to_string(),
            reason: adjusted.reason.to_string(),
        });
        shown.collect()
    }
}

/// Encodes the keys of the row that precedes a page, so that new rows do not shift pages. Tokens sort like their keys.
fn token(keys: &[String]) -> String {
    let mut token = String::new();
    for key in keys {
        for byte in key.bytes() {
            write!(token, "{byte:02x}").ok();
        }
        token.push('.');
    }
    token
}

impl Books {
    /// Returns a month's usage, including open windows, for the tenant days that `is_visible` allows. The request's
    /// `month` field is ignored.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an unknown dimension, for combining days with streams or principals, and for a page token
    /// from another request.
    pub fn usage(
        &self,
        request: &v1::GetUsageRequest,
        month: Month,
        sees: &dyn Fn(TenantId, Day) -> bool,
    ) -> Result<v1::GetUsageResponse, ApiError> {
        let mut query =
            Query { facts: self.facts(), request, by: By::parse(request)?, sees, rows: BTreeMap::new() };
        let after = request.page_token.as_str();
        let is_token = after.ends_with('.')
            && after.matches('.').count() == query.by.len()
            && after.bytes().all(|byte| byte == b'.' || byte.is_ascii_hexdigit());
        if !after.is_empty() && !is_token {
            let message = "the page token does not belong to this request; retry without it";
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        for tenant in self.tenants() {
            query.add_tenant(self, tenant, month);
        }
        let adjustments = query.adjustments(self, month);

        let size = if request.page_size == 0 { PAGE_ROWS } else { request.page_size.min(MAX_PAGE_ROWS) };
        let mut rest =
            query.rows.into_iter().skip_while(|(keys, _)| !after.is_empty() && token(keys).as_str() <= after);
        let row = |(keys, sums): (Vec<String>, [Counted; 6])| {
            let used = Meter::ALL.into_iter().zip(sums).filter(|(_, counted)| *counted > 0);
            v1::UsageRow {
                keys,
                counted: used.map(|(meter, counted)| (meter.to_string(), counted.to_string())).collect(),
            }
        };
        let rows: Vec<_> = rest.by_ref().take(size as usize).map(row).collect();
        let next_page_token = rest.next().and(rows.last()).map(|last| token(&last.keys)).unwrap_or_default();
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
