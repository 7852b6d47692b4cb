//! Traces an invoice line back to the usage frames that it comes from. Only one page of frames is held in memory.

use std::collections::BTreeMap;

use meridian_ledger::{Added, Booked, Books};
use meridian_rating::{Day, Meter};
use meridian_types::{Offset, Origin, RegionId, TenantId};
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, v1};

use crate::account::{self, Account};
use crate::line::{Line, field};
use crate::paging::Page;

/// Collects the frames of one line while the ledger is replayed up to the invoice's cut.
#[derive(Debug)]
pub struct Explanation {
    line: v1::InvoiceLine,
    meter: Option<Meter>,
    regions: Vec<RegionId>,
    /// The days that the line covers, for each tenant that has a share.
    days: BTreeMap<TenantId, Vec<Day>>,
    /// For an adjustment, the offsets before which frames were billed by earlier invoices.
    billed: BTreeMap<Origin, Offset>,
    /// The quantity in each tenant's share that no frame has accounted for yet.
    unexplained: BTreeMap<TenantId, i128>,
    page: Page,
    kept: Vec<Added>,
    count: usize,
    counted: i128,
}

impl Explanation {
    /// Starts tracing the requested line. The ledger must reach at least the invoice's cut.
    ///
    /// # Errors
    /// The invoice has no such line.
    pub fn new(
        books: &Books,
        invoice: &v1::Invoice,
        request: &v1::ListLineFramesRequest,
    ) -> Result<Self, ApiError> {
        let written = invoice.lines[account::line_index(invoice, request.line)?].clone();
        let (account, line) =
            (Account::new(books, invoice.organisation_id)?, Line::read(&written, field(&invoice.currency)?)?);
        let subject = &line.subject;
        let meter = subject.meter().filter(|_| line.unit.is_some());

        // A draft's rate card may have changed since the draft was computed.
        let drafted = books.facts().card_version(&invoice.rate_card, invoice.rate_card_version);
        let card = match drafted
            .and_then(|version| version.card.as_deref().ok())
            .filter(|_| written.kind() == Kind::Usage)
        {
            Some(card) => card,
            None => account.billed_prices(subject.month())?.card,
        };
        let takes =
            |(_, name): &(RegionId, &str)| meter.is_some_and(|meter| subject.takes(meter, name, card));

        let days = |tenant: &TenantId| {
            let was_ours = |day: &Day| account.has(*tenant, *day);
            (*tenant, subject.month().days().filter(|day| subject.has(*day)).filter(was_ours).collect())
        };

        let settled = |earlier: &&v1::Invoice| {
            earlier.currency == invoice.currency
                && (subject.month().to_string()..invoice.month.clone()).contains(&earlier.month)
        };
        let lanes = account.invoices().rev().find(settled).and_then(|earlier| earlier.cut.as_ref());
        let lane = |lane: &v1::UsageCutLane| {
            Some((meridian_wire::origin(lane.origin.as_ref()).ok()?, Offset(lane.end)))
        };
        Ok(Self {
            meter,
            regions: books.facts().regions().filter(takes).map(|(id, _)| id).collect(),
            days: line.shares.keys().map(days).collect(),
            billed: lanes.iter().flat_map(|cut| &cut.lanes).filter_map(lane).collect(),
            unexplained: line.shares.iter().map(|(tenant, share)| (*tenant, share.counted)).collect(),
            line: written,
            page: Page::new(request.page_size, &request.page_token)?,
            kept: Vec::new(),
            count: 0,
            counted: 0,
        })
    }

    /// Handles an entry that the ledger reports during the replay.
    pub fn note(&mut self, booked: Booked) {
        if let Booked::Added(added) = booked
            && self.billed.get(&added.frame.origin).is_none_or(|end| added.frame.offset >= *end)
        {
            self.add(added);
        }
    }

    fn add(&mut self, added: Added) {
        if Some(added.meter) != self.meter
            || !self.regions.contains(&added.frame.origin.region)
            || !self.days.get(&added.tenant).is_some_and(|days| days.contains(&added.day))
        {
            return;
        }
        self.unexplained.entry(added.tenant).and_modify(|left| *left = left.saturating_sub(added.counted));
        if self.count_row(added.counted) {
            self.kept.push(added);
        }
    }

    /// Counts a row, and returns whether it is on the requested page.
    fn count_row(&mut self, counted: i128) -> bool {
        self.counted = self.counted.saturating_add(counted);
        self.count += 1;
        self.page.0.contains(&(self.count - 1))
    }

    /// Builds the response. The ledger must be at the invoice's cut.
    pub fn finish(mut self, books: &Books) -> v1::ListLineFramesResponse {
        books.accruing(&mut |booked| {
            if let Booked::Added(added) = booked {
                self.add(added);
            }
        });
        let facts = books.facts();
        let frame = |added: &Added| v1::LineFrame {
            origin: Some(added.frame.origin.into()),
            offset: added.frame.offset.0,
            region: facts.region_label(added.frame.origin.region),
            window_ms: added.window.0,
            tenant: facts.tenant_label(added.tenant),
            stream: added.stream.map(|stream| facts.stream_label(stream)).unwrap_or_default(),
            counted: added.counted.to_string(),
            source: added.source.describe(facts),
        };
        let mut frames: Vec<_> = self.kept.iter().map(frame).collect();

        // Only an adjustment can include usage that no frame adds. On other lines, the difference stays visible as a
        // sum that does not match.
        let unexplained = std::mem::take(&mut self.unexplained);
        let is_adjustment = self.line.kind() == Kind::Adjustment;
        for (tenant, counted) in unexplained.into_iter().filter(|(_, left)| *left != 0 && is_adjustment) {
            if self.count_row(counted) {
                frames.push(v1::LineFrame {
                    tenant: facts.tenant_label(tenant),
                    counted: counted.to_string(),
                    source: "usage billed before its window was sealed, or on a day reassigned to or from another organisation".to_owned(),
                    ..Default::default()
                });
            }
        }
        v1::ListLineFramesResponse {
            frames,
            next_page_token: self.page.next_token(self.count),
            count: self.count as u64,
            counted: self.counted.to_string(),
            line: Some(self.line),
        }
    }
}
