//! An in-memory `system/usage` stream. It has regions us and eu, tenants shop and lab in organisation acme, and tenant
//! stray in none.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_sinks::{SinkError, UsageStreamInfo, UsageStreamSource};
use meridian_types::{Clock as _, Incarnation, Offset, Origin, RegionId, StreamId, SystemClock};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

pub const US: Origin = Origin::first(RegionId(1));
pub const EU: Origin = Origin::first(RegionId(2));
pub const RESTORED_US_ORIGIN: Origin = Origin { incarnation: Incarnation(2), ..US };
pub const SHOP_TENANT: u32 = 11;
pub const LAB_TENANT: u32 = 12;
pub const UNASSIGNED_TENANT: u32 = 13;
pub const CLUSTER_UUID: &str = "5f0c1d2e-0000-4000-8000-000000000001";
pub const DAY_MS: u64 = 86_400_000;
pub const USAGE_WINDOW_MS: u64 = 60_000;
/// A name that would inject SQL or markup, or end a C string, if it were not escaped.
pub const INJECTION_ATTEMPT_NAME: &str = "Ä'); DROP TABLE usage; -- \"<b>\0";

pub struct FakeUsageStream {
    pub cluster: String,
    /// The start of the first usage window, in Unix milliseconds.
    pub start_ms: u64,
    pub lanes: RefCell<BTreeMap<Origin, Vec<Bytes>>>,
    pub frames_read: Cell<usize>,
    pub is_unreachable: Cell<bool>,
    pub is_joining: Cell<bool>,
    billing_fact_count: Cell<u64>,
    report_counts: RefCell<BTreeMap<Origin, u64>>,
}

impl FakeUsageStream {
    pub fn new() -> Self {
        Self::started_days_ago(1)
    }

    pub fn started_days_ago(days: u64) -> Self {
        let stream = Self {
            cluster: CLUSTER_UUID.to_owned(),
            start_ms: (SystemClock.now().0 / DAY_MS - days) * DAY_MS,
            lanes: RefCell::default(),
            frames_read: Cell::default(),
            is_unreachable: Cell::default(),
            is_joining: Cell::default(),
            billing_fact_count: Cell::default(),
            report_counts: RefCell::default(),
        };
        stream.add_billing_fact(Fact::Metering(v1::Metering {
            since_ms: stream.start_ms,
            window_ms: USAGE_WINDOW_MS,
        }));
        for (id, name) in [(1, "us"), (2, "eu")] {
            stream.add_billing_fact(Fact::Region(v1::RegionFact { id, name: name.into() }));
        }
        for (id, name) in [(SHOP_TENANT, "shop"), (LAB_TENANT, "lab"), (UNASSIGNED_TENANT, "stray")] {
            stream.add_tenant(id, name);
        }
        stream.set_acme_labels(&[
            ("stripe-customer", "cus_a&b=c d"),
            ("lago-subscription", "sub_acme"),
            ("team", "all"),
        ]);
        [US, EU].into_iter().for_each(|origin| stream.seal_windows_before(origin, 0));
        stream
    }

    fn push(&self, origin: Origin, frame: Frame) {
        let value = v1::UsageFrame { frame: Some(frame) }.encode_to_vec();
        self.lanes.borrow_mut().entry(origin).or_default().push(value.into());
    }

    /// Appends a billing change record to the lane of region `eu`, which sinks read after the lane of `us`.
    fn add_billing_fact(&self, fact: Fact) {
        self.billing_fact_count.set(self.billing_fact_count.get() + 1);
        let fact =
            v1::BillingFact { number: self.billing_fact_count.get(), at_ms: self.start_ms, fact: Some(fact) };
        self.push(EU, Frame::Facts(v1::BillingFacts { facts: vec![fact] }));
    }

    pub fn remove_region(&self, origin: Origin) {
        self.add_billing_fact(Fact::RegionRemoved(origin.region.0.into()));
    }

    pub fn add_tenant(&self, id: u32, name: &str) {
        self.add_billing_fact(Fact::Tenant(v1::TenantFact { id, name: name.into(), deleted: false }));
    }

    pub fn set_acme_labels(&self, labels: &[(&str, &str)]) {
        let to_label_map =
            |pairs: &[(&str, &str)]| pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect();
        let tenants = vec![
            v1::OrganisationTenant {
                name: "shop".into(),
                id: SHOP_TENANT,
                labels: to_label_map(&[("team", "web")]),
            },
            v1::OrganisationTenant { name: "lab".into(), id: LAB_TENANT, labels: to_label_map(&[]) },
        ];
        let acme = v1::Organisation {
            name: "acme".into(),
            id: 1,
            labels: to_label_map(labels),
            tenants,
            ..Default::default()
        };
        self.add_billing_fact(Fact::Organisation(acme));
    }

    /// Creates the organisation `newcomer`, which owns the previously unassigned tenant `stray`.
    pub fn add_tenant_to_organisation(&self) {
        let labels =
            ["stripe-customer", "lago-subscription"].map(|key| (key.to_owned(), "newcomer".to_owned()));
        self.add_billing_fact(Fact::Organisation(v1::Organisation {
            name: "newcomer".into(),
            id: 2,
            labels: labels.into(),
            tenants: vec![v1::OrganisationTenant {
                name: "stray".into(),
                id: UNASSIGNED_TENANT,
                ..Default::default()
            }],
            ..Default::default()
        }));
    }

    /// Appends a gateway usage report with each tenant's egress bytes in the usage window `window_index`.
    pub fn report_egress(&self, origin: Origin, window_index: u64, egress_by_tenant: &[(u32, u64)]) {
        let report_number = *self
            .report_counts
            .borrow_mut()
            .entry(origin)
            .and_modify(|report_number| *report_number += 1)
            .or_insert(1);
        let to_counted_row =
            |&(tenant, egress_bytes)| v1::CountedRow { tenant, egress_bytes, ..Default::default() };
        let window_start_ms = self.start_ms + window_index * USAGE_WINDOW_MS;
        let counts = v1::NodeCounts {
            node: origin.region.0.into(),
            boot: origin.incarnation.0.into(),
            number: report_number,
            window_ms: window_start_ms,
            at_ms: window_start_ms + USAGE_WINDOW_MS,
            through_ms: window_start_ms + USAGE_WINDOW_MS,
            rows: egress_by_tenant.iter().map(to_counted_row).collect(),
            ..Default::default()
        };
        self.push(origin, Frame::Counts(counts));
    }

    /// Seals (finalises) all usage windows before `window_index`.
    pub fn seal_windows_before(&self, origin: Origin, window_index: u64) {
        let sealed_through_ms = self.start_ms + window_index * USAGE_WINDOW_MS;
        let seal = v1::WindowSeal {
            through_ms: sealed_through_ms,
            present_ms: sealed_through_ms,
            window_length_ms: USAGE_WINDOW_MS,
            ..Default::default()
        };
        self.push(origin, Frame::Seal(seal));
    }

    pub fn add_window(&self, origin: Origin, window_index: u64, egress_by_tenant: &[(u32, u64)]) {
        self.report_egress(origin, window_index, egress_by_tenant);
        self.seal_windows_before(origin, window_index + 1);
    }

    pub fn add_invoice(&self, number: &str, kind: v1::invoice::Kind, total: &str) {
        let line = v1::InvoiceLine {
            number: 1,
            kind: v1::invoice_line::Kind::Usage.into(),
            description: INJECTION_ATTEMPT_NAME.into(),
            first_day: "2026-01-01".into(),
            amount: total.into(),
            ..Default::default()
        };
        self.add_billing_fact(Fact::Invoice(v1::Invoice {
            number: number.into(),
            kind: kind.into(),
            organisation: "acme".into(),
            organisation_id: 1,
            display_name: INJECTION_ATTEMPT_NAME.into(),
            month: "2026-01".into(),
            currency: "EUR".into(),
            total: total.into(),
            lines: vec![line],
            sealed_at_ms: self.start_ms + DAY_MS,
            ..Default::default()
        }));
    }

    /// Adds four usage records, an adjustment, an invoice and a credit note. Of the egress, 1,527 bytes belong to the
    /// organisation `acme` and 1 byte to no organisation.
    pub fn with_sample_records(self) -> Self {
        self.add_window(US, 0, &[(SHOP_TENANT, 1000), (LAB_TENANT, 20), (UNASSIGNED_TENANT, 1)]);
        self.add_window(EU, 0, &[(SHOP_TENANT, 500)]);
        self.report_egress(US, 0, &[(SHOP_TENANT, 7)]);
        self.add_invoice("INV-000001", v1::invoice::Kind::Invoice, "12345678901234567890.12");
        self.add_invoice("CN-000001", v1::invoice::Kind::CreditNote, "-0.10");
        self
    }
}

impl UsageStreamSource for FakeUsageStream {
    async fn stream_info(&self) -> Result<UsageStreamInfo, SinkError> {
        if self.is_unreachable.get() {
            return Err(SinkError::MissingFrames("no node answers".into()));
        }
        let lane_ends =
            self.lanes.borrow().iter().map(|(origin, lane)| (*origin, Offset(lane.len() as u64))).collect();
        Ok(UsageStreamInfo {
            cluster_uuid: self.cluster.clone(),
            stream: StreamId(1),
            lane_ends,
            is_region_joining: self.is_joining.get(),
        })
    }

    async fn read(
        &self,
        _: &UsageStreamInfo,
        origin: Origin,
        from: Offset,
        until: Offset,
    ) -> Result<Vec<Bytes>, SinkError> {
        let chunk = self.lanes.borrow()[&origin][from.0 as usize..until.0.min(from.0 + 3) as usize].to_vec();
        self.frames_read.set(self.frames_read.get() + chunk.len());
        Ok(chunk)
    }
}
