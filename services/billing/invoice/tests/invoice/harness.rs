//! A simulated two-region cluster that only produces the frames of the `system/usage` stream.

use meridian_invoice::{check_sealable, create_credit_note, draft_invoice, seal_invoice};
use meridian_ledger::{Ledger, LedgerArchive, LedgerEvent};
use meridian_rating::{Day, Month};
use meridian_types::{Incarnation, Offset, Origin, RegionId, Timestamp};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{ApiError, Message as _, v1};

pub const US: usize = 0;
pub const EU_INDEX: usize = 1;
const HOUR_MS: u64 = 3_600_000;

/// Id of the test tenant `shop`. Each test tenant has stream `a` with id `10 * tenant` and stream `b` with the next id.
pub const SHOP_TENANT_ID: u32 = 2;
pub const SEARCH_TENANT: u32 = 3;
pub const LAB_TENANT: u32 = 4;
const TENANTS: [(u32, &str); 3] = [(SHOP_TENANT_ID, "shop"), (SEARCH_TENANT, "search"), (LAB_TENANT, "lab")];

/// A rate card that charges one cent per request and per published byte.
pub const ONE_CENT_RATE_CARD: &str = r#"
currency = "USD"
[[period]]
from = 2026-01-01
[[period.price]]
meter = "ingress"
unit = "B"
price = 0.01
[[period.price]]
meter = "requests"
unit = "request"
price = 0.01
"#;

/// A rate card that uses every pricing feature, with small numbers.
pub const FULL_CARD: &str = r#"
currency = "EUR"
issuer = "Platform team"
[[period]]
from = 2026-01-01
minimum = 5
[[period.price]]
meter = "requests"
unit = "request"
free = 10
model = "graduated"
tiers = [{ up_to = 100, price = 0.0333 }, { price = 0.0171, flat = 1 }]
[[period.price]]
meter = "requests"
region = "eu"
unit = "request"
model = "volume"
tiers = [{ up_to = 100, price = 0.05 }, { price = 0.011 }]
[[period]]
from = 2026-01-16
minimum = 5
[[period.price]]
meter = "requests"
unit = "request"
model = "package"
size = 30
price = 0.7
[[period.price]]
meter = "ingress"
unit = "kB"
price = 1.25
[[commitment]]
name = "winter"
from = 2026-01-01
until = 2026-02-28
amount = 20
[[credit]]
name = "welcome"
from = 2026-01-01
until = 2026-02-28
amount = 7
"#;

pub fn month(month_number: &str) -> Month {
    format!("2026-{month_number}").parse().unwrap()
}

/// Returns the start of a day of 2026, given as `MM-DD`.
pub fn day_start(day: &str) -> Timestamp {
    format!("2026-{day}").parse::<Day>().unwrap().start()
}

fn origin(region: usize) -> Origin {
    Origin { region: RegionId(region as u16 + 1), incarnation: Incarnation(1) }
}

/// Builds an organisation. Its first tenant has the label `team=red`, its second `team=blue`, and a third has no
/// labels.
pub fn organisation(id: u64, name: &str, card: &str, tenants: &[u32]) -> v1::Organisation {
    let tenant = |(index, id): (usize, &u32)| v1::OrganisationTenant {
        id: *id,
        name: TENANTS[*id as usize - 2].1.to_owned(),
        labels: ["red", "blue"]
            .get(index)
            .map(|team| ("team".to_owned(), (*team).to_owned()))
            .into_iter()
            .collect(),
    };
    v1::Organisation {
        id,
        name: name.to_owned(),
        rate_card: card.to_owned(),
        tenants: tenants.iter().enumerate().map(tenant).collect(),
        labels: [("cost-centre".to_owned(), "42".to_owned())].into(),
        ..Default::default()
    }
}

#[derive(Clone, Default)]
pub struct TestCluster {
    pub ledger: Ledger,
    pub now: Timestamp,
    /// The regions that seal usage windows.
    live_regions: Vec<usize>,
    frames_by_region: [Vec<Vec<u8>>; 3],
    report_counts: [u64; 3],
    published_bytes: [u64; 5],
    billing_fact_count: u64,
    card_versions: std::collections::BTreeMap<String, u64>,
    invoice_and_note_counts: [u64; 2],
}

impl TestCluster {
    /// Creates a cluster on 1 January with one organisation, `acme` (id 1). The organisation owns the tenants `shop`
    /// and `search`, and uses the rate card `card`, stored under the name `list`.
    pub fn new(card: &str) -> Self {
        let ledger = Ledger::with_archive(LedgerArchive::new(std::io::Cursor::new(Vec::<u8>::new())));
        let mut cluster =
            Self { ledger, now: day_start("01-01"), live_regions: vec![US, EU_INDEX], ..Self::default() };
        cluster
            .add_billing_fact(Fact::Metering(v1::Metering { since_ms: cluster.now.0, window_ms: HOUR_MS }));
        for (id, name) in [(1, "us"), (2, "eu")] {
            cluster.add_billing_fact(Fact::Region(v1::RegionFact { id, name: name.to_owned() }));
        }
        for (id, name) in TENANTS {
            cluster.add_billing_fact(Fact::Tenant(v1::TenantFact {
                id,
                name: name.to_owned(),
                deleted: false,
            }));
            for (offset, name) in [(0, "a"), (1, "b")] {
                let stream = v1::StreamFact {
                    id: u64::from(id) * 10 + offset,
                    tenant: id,
                    name: name.to_owned(),
                    deleted: false,
                };
                cluster.add_billing_fact(Fact::Stream(stream));
            }
        }
        cluster.put_rate_card("list", card);
        cluster.put_organisation(organisation(1, "acme", "list", &[SHOP_TENANT_ID, SEARCH_TENANT]));
        cluster.advance_to("01-01");
        cluster
    }

    fn append_frame(&mut self, region: usize, frame: Frame) {
        let value = v1::UsageFrame { frame: Some(frame) }.encode_to_vec();
        self.ledger
            .apply(origin(region), Offset(self.frames_by_region[region].len() as u64), &value)
            .unwrap();
        // As on a node. The ledgers that replay invoices have no archive, and must agree with this one.
        self.ledger.archive_old_data().unwrap();
        self.frames_by_region[region].push(value);
    }

    pub fn add_billing_fact(&mut self, fact: Fact) {
        self.billing_fact_count += 1;
        let fact = v1::BillingFact { number: self.billing_fact_count, at_ms: self.now.0, fact: Some(fact) };
        self.append_frame(US, Frame::Facts(v1::BillingFacts { facts: vec![fact] }));
    }

    /// Adds the third region, and returns its index.
    pub fn add_region(&mut self, name: &str) -> usize {
        self.add_billing_fact(Fact::Region(v1::RegionFact { id: 3, name: name.to_owned() }));
        self.live_regions.push(2);
        2
    }

    pub fn remove_region(&mut self, region: usize) {
        self.add_billing_fact(Fact::RegionRemoved(origin(region).region.0.into()));
        self.live_regions.retain(|live_region| *live_region != region);
    }

    pub fn put_organisation(&mut self, organisation: v1::Organisation) {
        self.add_billing_fact(Fact::Organisation(organisation));
    }

    pub fn put_rate_card(&mut self, name: &str, text: &str) {
        let version =
            *self.card_versions.entry(name.to_owned()).and_modify(|version| *version += 1).or_insert(1);
        self.add_billing_fact(Fact::RateCard(v1::RateCard {
            name: name.to_owned(),
            text: text.to_owned(),
            version,
            ..Default::default()
        }));
    }

    /// Advances the clock to the start of `day` and seals all earlier usage windows.
    pub fn advance_to(&mut self, day: &str) -> &mut Self {
        self.now = day_start(day);
        for region in self.live_regions.clone() {
            let seal = v1::WindowSeal {
                through_ms: self.now.0,
                present_ms: self.now.0,
                window_length_ms: HOUR_MS,
                ..Default::default()
            };
            self.append_frame(region, Frame::Seal(seal));
        }
        self
    }

    /// Reports requests on a stream in the usage window that starts at `window`. The principal is `key:ann` for even
    /// stream ids and `key:bob` for odd ones.
    pub fn report_stream_requests(
        &mut self,
        region: usize,
        window: Timestamp,
        stream: u64,
        requests: u64,
    ) -> &mut Self {
        self.report_counts[region] += 1;
        let row = v1::CountedRow {
            tenant: (stream / 10) as u32,
            stream,
            principal: 1,
            requests,
            ..Default::default()
        };
        let counts = v1::NodeCounts {
            node: region as u32 + 1,
            boot: 1,
            number: self.report_counts[region],
            window_ms: window.0,
            at_ms: window.0,
            rows: vec![row],
            principals: vec![["key:ann", "key:bob"][stream as usize % 2].to_owned()],
            ..Default::default()
        };
        self.append_frame(region, Frame::Counts(counts));
        self
    }

    /// Reports requests on the tenant's stream `a`, in region us at the current time.
    pub fn report_requests(&mut self, tenant: u32, requests: u64) -> &mut Self {
        self.report_stream_requests(US, self.now, u64::from(tenant) * 10, requests)
    }

    /// Publishes bytes to the tenant's stream `a` in region us, retaining none.
    pub fn publish_bytes(&mut self, tenant: u32, bytes: u64) -> &mut Self {
        self.publish_and_retain(tenant, bytes, 0)
    }

    /// Like `publish_bytes`, but the stream retains `kept_bytes` from now on.
    pub fn publish_and_retain(&mut self, tenant: u32, bytes: u64, kept_bytes: u64) -> &mut Self {
        self.publish_and_tier(tenant, bytes, kept_bytes, 0)
    }

    /// Like `publish_and_retain`, with another `tiered_bytes` in the bucket.
    pub fn publish_and_tier(
        &mut self,
        tenant: u32,
        bytes: u64,
        kept_bytes: u64,
        tiered_bytes: u64,
    ) -> &mut Self {
        self.published_bytes[tenant as usize] += bytes;
        let (stream, bytes) = (u64::from(tenant) * 10, self.published_bytes[tenant as usize]);
        let readings = v1::ShardReadings {
            origin: Some(origin(US).into()),
            node: 1,
            seq: self.published_bytes.iter().sum(),
            window_ms: self.now.0,
            at_ms: self.now.0,
            through_ms: self.now.0,
            lanes: vec![v1::LaneReading {
                tenant,
                stream,
                end: bytes,
                bytes,
                kept_bytes,
                tiered_bytes,
                ..Default::default()
            }],
            ..Default::default()
        };
        self.append_frame(US, Frame::Readings(readings));
        self
    }

    pub fn draft(&self, id: u64, month_name: &str) -> v1::Invoice {
        draft_invoice(&self.ledger, id, month(month_name)).unwrap()
    }

    /// Assigns the invoice a number and records it, as the catalog does.
    pub fn store_invoice(&mut self, mut invoice: v1::Invoice) -> v1::Invoice {
        let kind_index = usize::from(invoice.kind() == v1::invoice::Kind::CreditNote);
        self.invoice_and_note_counts[kind_index] += 1;
        invoice.number =
            format!("{}-{:06}", ["INV", "CN"][kind_index], self.invoice_and_note_counts[kind_index]);
        self.add_billing_fact(Fact::Invoice(invoice.clone()));
        invoice
    }

    pub fn seal_invoice(&mut self, id: u64, month_name: &str) -> v1::Invoice {
        check_sealable(&self.ledger, id, month(month_name)).unwrap();
        self.store_invoice(seal_invoice(
            self.draft(id, month_name),
            self.now,
            self.now < month(month_name).end(),
        ))
    }

    pub fn issue_credit_note(
        &mut self,
        invoice: &str,
        line: u32,
        amount: &str,
        reason: &str,
    ) -> Result<v1::Invoice, ApiError> {
        let (invoice, amount, reason) = (invoice.to_owned(), amount.to_owned(), reason.to_owned());
        let note = create_credit_note(
            &self.ledger,
            &v1::CreateCreditNoteRequest { invoice, line, amount, reason },
            self.now,
        )?;
        Ok(if note.number.is_empty() { self.store_invoice(note) } else { note })
    }

    /// Rebuilds the ledger from the usage frames that `invoice` covers, applying the regions' lanes in reverse order.
    pub fn ledger_at_cut(&self, invoice: &v1::Invoice, watcher: &mut dyn FnMut(LedgerEvent)) -> Ledger {
        let mut ledger = Ledger::default();
        for lane in invoice.cut.as_ref().unwrap().lanes.iter().rev() {
            let origin = meridian_wire::parse_origin(lane.origin.as_ref()).unwrap();
            for (offset, value) in (0..lane.end).zip(&self.frames_by_region[usize::from(origin.region.0) - 1])
            {
                ledger.apply_with_watcher(origin, Offset(offset), value, watcher).unwrap();
            }
        }
        ledger
    }
}

/// Formats each line as its description and amount.
pub fn line_summaries(invoice: &v1::Invoice) -> Vec<String> {
    invoice.lines.iter().map(|line| format!("{} {}", line.description, line.amount)).collect()
}

/// Formats each tenant as its name and amount.
pub fn tenant_summaries(invoice: &v1::Invoice) -> Vec<String> {
    invoice.tenants.iter().map(|tenant| format!("{} {}", tenant.name, tenant.amount)).collect()
}

pub fn parse_cents(amount: &str) -> i64 {
    amount.replace('.', "").parse().unwrap()
}

/// Bills two months with [`FULL_CARD`]. Returns the second invoice, which has an adjustment for the first month.
pub fn cluster_with_two_invoices() -> (TestCluster, v1::Invoice) {
    let mut cluster = TestCluster::new(FULL_CARD);
    cluster
        .advance_to("01-05")
        .report_requests(SHOP_TENANT_ID, 95)
        .report_requests(SEARCH_TENANT, 40)
        .report_stream_requests(EU_INDEX, day_start("01-05"), 21, 33);
    cluster.advance_to("01-20").report_requests(SHOP_TENANT_ID, 50).publish_bytes(SEARCH_TENANT, 1_234);
    cluster.advance_to("02-01").seal_invoice(1, "01");
    cluster
        .advance_to("02-10")
        .report_requests(SEARCH_TENANT, 61)
        .publish_bytes(SHOP_TENANT_ID, 777)
        .report_stream_requests(EU_INDEX, day_start("01-06"), 31, 17);
    let invoice = cluster.advance_to("03-01").seal_invoice(1, "02");
    (cluster, invoice)
}
