//! Frame builders, a ledger that records its events, and the invariants that every ledger must satisfy.

use std::collections::{BTreeMap, BTreeSet};

use meridian_ledger::{Ledger, LedgerEvent};
use meridian_rating::{Day, Meter, Month, UsageQuantity};
use meridian_types::{Origin, RegionId, TenantId, Timestamp};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

pub const SECOND_MS: u64 = 1_000;
pub const MINUTE_MS: u64 = 60 * SECOND_MS;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// The start of 2026-03-01 in Unix milliseconds.
pub const MARCH_START_MS: u64 = 1_772_323_200_000;
pub const APRIL_START_MS: u64 = MARCH_START_MS + 31 * DAY_MS;

pub const US: Origin = Origin::first(RegionId(1));
pub const EU: Origin = Origin::first(RegionId(2));
/// The tenant that the test usage rows and lane readings belong to.
pub const SHOP_TENANT: TenantId = TenantId(7);

pub fn month_of(ms: u64) -> Month {
    Month::of(Timestamp(ms))
}

/// A SplitMix64 random number generator.
pub struct Rng(pub u64);

impl Rng {
    pub fn next_below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }

    pub fn one_in(&mut self, odds: u64) -> bool {
        self.next_below(odds) == 0
    }
}

pub fn encode_frame(frame: Frame) -> Vec<u8> {
    v1::UsageFrame { frame: Some(frame) }.encode_to_vec()
}

pub fn usage_row(stream: u64, ingress_bytes: u64, egress_bytes: u64) -> v1::CountedRow {
    v1::CountedRow { tenant: SHOP_TENANT.0, stream, ingress_bytes, egress_bytes, ..Default::default() }
}

/// Builds a usage report from the first boot of node 1, with hourly windows.
pub fn report(number: u64, at_ms: u64, rows: &[v1::CountedRow]) -> v1::NodeCounts {
    let (window_ms, rows) = (at_ms / HOUR_MS * HOUR_MS, rows.to_vec());
    v1::NodeCounts {
        node: 1,
        boot: 1,
        number,
        window_ms,
        at_ms,
        through_ms: at_ms,
        rows,
        ..Default::default()
    }
}

pub fn report_frame(number: u64, at_ms: u64, rows: &[v1::CountedRow]) -> Frame {
    Frame::Counts(report(number, at_ms, rows))
}

pub fn lane_reading(stream: u64, end: u64, bytes: u64, kept_bytes: u64) -> v1::LaneReading {
    v1::LaneReading { tenant: SHOP_TENANT.0, stream, end, bytes, kept_bytes, ..Default::default() }
}

/// Builds the usage readings from a complete scan of shard 0. `at_ms` also serves as the shard's seq.
pub fn shard_readings(origin: Origin, at_ms: u64, lanes: &[v1::LaneReading]) -> v1::ShardReadings {
    v1::ShardReadings {
        origin: Some(origin.into()),
        shard: 0,
        node: 1,
        seq: at_ms,
        window_ms: at_ms / HOUR_MS * HOUR_MS,
        at_ms,
        through_ms: at_ms,
        lanes: lanes.to_vec(),
    }
}

pub fn readings_frame(origin: Origin, at_ms: u64, lanes: &[v1::LaneReading]) -> Frame {
    Frame::Readings(shard_readings(origin, at_ms, lanes))
}

pub fn lifecycle_frame(stream: u64, at_ms: u64, deleted: bool) -> Frame {
    let lifecycle_changes =
        vec![v1::StreamLife { tenant: SHOP_TENANT.0, stream, at_ms, deleted, returns: 0 }];
    Frame::Lives(v1::StreamLives { lives: lifecycle_changes, ..Default::default() })
}

pub fn seal_frame(through_ms: u64, present_ms: u64) -> Frame {
    Frame::Seal(v1::WindowSeal { through_ms, present_ms, window_length_ms: HOUR_MS, ..Default::default() })
}

pub fn build_billing_fact(number: u64, at_ms: u64, fact: Fact) -> v1::BillingFact {
    v1::BillingFact { number, at_ms, fact: Some(fact) }
}

pub fn region_fact(origin: Origin, name: &str) -> Fact {
    Fact::Region(v1::RegionFact { id: origin.region.0.into(), name: name.to_owned() })
}

pub fn tenant_fact(id: u32, name: &str, deleted: bool) -> Fact {
    Fact::Tenant(v1::TenantFact { id, name: name.to_owned(), deleted })
}

pub fn stream_fact(id: u64, tenant: u32, name: &str, deleted: bool) -> Fact {
    Fact::Stream(v1::StreamFact { id, tenant, name: name.to_owned(), deleted })
}

pub fn organisation_fact(id: u64, name: &str, tenants: &[u32]) -> Fact {
    let tenants = tenants.iter().map(|&id| v1::OrganisationTenant { id, ..Default::default() }).collect();
    Fact::Organisation(v1::Organisation { id, name: name.to_owned(), tenants, ..Default::default() })
}

#[derive(Clone, Default)]
pub struct TestLedger {
    pub inner: Ledger,
    pub events: Vec<LedgerEvent>,
}

type UsageByDay = BTreeMap<(RegionId, TenantId, Meter, Day), i128>;

impl TestLedger {
    /// Starts on 1 March with regions us and eu, and tenant shop with streams orders (1) and clicks (2).
    pub fn with_defaults() -> Self {
        let mut ledger = Self::default();
        let metering = Fact::Metering(v1::Metering { since_ms: MARCH_START_MS, window_ms: HOUR_MS });
        let streams =
            [stream_fact(1, SHOP_TENANT.0, "orders", false), stream_fact(2, SHOP_TENANT.0, "clicks", false)];
        ledger.add_facts(
            MARCH_START_MS,
            [
                metering,
                region_fact(US, "us"),
                region_fact(EU, "eu"),
                tenant_fact(SHOP_TENANT.0, "shop", false),
            ],
        );
        ledger.add_facts(MARCH_START_MS, streams);
        ledger.write(US, [seal_frame(MARCH_START_MS, MARCH_START_MS)]);
        ledger.write(EU, [seal_frame(MARCH_START_MS, MARCH_START_MS)]);
        ledger
    }

    pub fn write_value(&mut self, origin: Origin, value: &[u8]) {
        let offset = self.inner.next_offset(origin);
        self.inner.apply_with_watcher(origin, offset, value, &mut |event| self.events.push(event)).unwrap();
    }

    pub fn write(&mut self, origin: Origin, frames: impl IntoIterator<Item = Frame>) {
        frames.into_iter().for_each(|frame| self.write_value(origin, &encode_frame(frame)));
    }

    /// Writes a seal frame that closes all usage windows before `at_ms`, followed by `frames`.
    pub fn seal_and_write(&mut self, origin: Origin, at_ms: u64, frames: impl IntoIterator<Item = Frame>) {
        self.write(origin, [seal_frame(at_ms / HOUR_MS * HOUR_MS, at_ms)].into_iter().chain(frames));
    }

    pub fn add_facts(&mut self, at_ms: u64, facts: impl IntoIterator<Item = Fact>) {
        let numbered_facts =
            facts.into_iter().zip(self.inner.billing_history().last_applied_fact_number() + 1..);
        let facts = numbered_facts.map(|(kind, number)| build_billing_fact(number, at_ms, kind)).collect();
        self.write(US, [Frame::Facts(v1::BillingFacts { facts })]);
    }

    /// Returns the daily usage of tenant `shop` in the month of `at_ms`.
    pub fn daily_usage(&self, origin: Origin, meter: Meter, at_ms: u64) -> [UsageQuantity; 31] {
        let rows = self.inner.daily_usage(SHOP_TENANT, month_of(at_ms));
        rows.iter()
            .find(|row| (row.region, row.meter) == (origin.region, meter))
            .map_or([0; 31], |row| row.daily_quantities)
    }

    pub fn month_total(&self, origin: Origin, meter: Meter, at_ms: u64) -> UsageQuantity {
        self.daily_usage(origin, meter, at_ms).iter().sum()
    }

    pub fn adjustments(&self) -> Vec<(Meter, u64, i128, &'static str)> {
        let adjustment_rows = self.events.iter().filter_map(|event| match event {
            LedgerEvent::AdjustmentRecorded(adjustment) => Some((
                adjustment.meter,
                adjustment.window_start.0,
                adjustment.quantity,
                adjustment.reason.as_str(),
            )),
            _ => None,
        });
        adjustment_rows.collect()
    }

    pub fn differences(&self) -> Vec<v1::UsageDifference> {
        self.inner.reconcile_month(month_of(MARCH_START_MS)).differences
    }

    pub fn alarms(&self) -> Vec<(String, u64)> {
        self.inner.unexplained_difference_counts(Timestamp(0)).into_iter().collect()
    }

    /// Checks that the `UsageAdded` events sum to the daily totals, and the daily totals to the detailed totals. On sealed
    /// days, the `WindowSealed` and `AdjustmentRecorded` events must also sum to the daily totals. No event may be emitted twice.
    pub fn check_invariants(&self) {
        let (mut added_usage, mut exported_usage, mut seen_ids) =
            (UsageByDay::new(), UsageByDay::new(), BTreeSet::new());
        let mut events = self.events.clone();
        self.inner.emit_unsealed_accrued_usage(&mut |event| events.push(event));
        for event in events {
            match event {
                LedgerEvent::UsageAdded(item) => {
                    *added_usage
                        .entry((item.frame.origin.region, item.tenant, item.meter, item.day))
                        .or_default() += item.quantity;
                }
                LedgerEvent::WindowSealed(item) => {
                    assert!(seen_ids.insert(item.id()), "{item:?} was emitted twice");
                    let day_key = (item.region, item.tenant, item.meter, Day::of(item.start_time));
                    *exported_usage.entry(day_key).or_default() += i128::try_from(item.quantity).unwrap();
                }
                LedgerEvent::AdjustmentRecorded(item) => {
                    assert!(seen_ids.insert(item.id()), "{item:?} was emitted twice");
                    let day_key =
                        (item.frame.origin.region, item.tenant, item.meter, Day::of(item.window_start));
                    *exported_usage.entry(day_key).or_default() += item.quantity;
                }
                LedgerEvent::InvoiceSealed(invoice) => assert!(seen_ids.insert(invoice.number.clone())),
            }
        }

        let months: BTreeSet<_> = added_usage
            .keys()
            .map(|day_key| day_key.3.month())
            .flat_map(|item| [item, item.next()])
            .collect();
        let mut days = UsageByDay::new();
        for (tenant, month) in
            self.inner.tenants().into_iter().flat_map(|tenant| months.iter().map(move |item| (tenant, *item)))
        {
            let (mut daily_totals, mut detail_totals) =
                (BTreeMap::new(), BTreeMap::<_, UsageQuantity>::new());
            for row in self.inner.daily_usage(tenant, month) {
                daily_totals
                    .insert((row.region, row.meter), row.daily_quantities.iter().sum::<UsageQuantity>());
                for (day, counted) in
                    month.days().zip(row.daily_quantities).filter(|(_, counted)| *counted > 0)
                {
                    days.insert((row.region, tenant, row.meter, day), i128::try_from(counted).unwrap());
                }
            }
            for row in self.inner.usage_by_stream_and_principal(tenant, month) {
                *detail_totals.entry((row.region, row.meter)).or_default() += row.quantity;
            }
            assert_eq!(detail_totals, daily_totals, "the detail of tenant {tenant} in {month}");
        }
        added_usage.retain(|_, counted| *counted != 0);
        assert_eq!(added_usage, days, "what was added");
        for sums in [&mut exported_usage, &mut days] {
            sums.retain(|day_key, counted| {
                *counted != 0 && day_key.3.end() <= self.inner.watermark(day_key.0)
            });
        }
        assert_eq!(exported_usage, days, "windows and adjustments");
    }
}
