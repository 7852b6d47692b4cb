//! Traces an invoice line back to the usage frames (events in `system/usage`) behind it. Only one page of frames is
//! held in memory.

use std::collections::BTreeMap;

use meridian_ledger::{Ledger, LedgerEvent, UsageAdded};
use meridian_rating::{Day, Meter};
use meridian_types::{Offset, Origin, RegionId, TenantId};
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, v1};

use crate::account::{self, BillingAccount};
use crate::line::{ParsedInvoiceLine, parse_invoice_field};
use crate::paging::PageRange;

/// Collects the usage frames behind one invoice line while the ledger is replayed up to the invoice's cut.
#[derive(Debug)]
pub struct InvoiceLineExplainer {
    line: v1::InvoiceLine,
    meter: Option<Meter>,
    regions: Vec<RegionId>,
    /// The days that the line covers, for each tenant that has a share.
    days_by_tenant: BTreeMap<TenantId, Vec<Day>>,
    /// For an adjustment line, the offset in each usage lane up to which earlier invoices already billed.
    billed_end_offsets: BTreeMap<Origin, Offset>,
    /// For each tenant, the part of its quantity on the invoice line that has not yet been traced to a usage frame.
    untraced_quantities: BTreeMap<TenantId, i128>,
    page_range: PageRange,
    usage_on_page: Vec<UsageAdded>,
    total_row_count: usize,
    total_quantity: i128,
}

impl InvoiceLineExplainer {
    /// Starts tracing the requested line. The ledger must reach at least the invoice's cut.
    ///
    /// # Errors
    /// The invoice has no such line.
    pub fn new(
        ledger: &Ledger,
        invoice: &v1::Invoice,
        request: &v1::ListLineFramesRequest,
    ) -> Result<Self, ApiError> {
        let wire_line = invoice.lines[account::line_number_to_index(invoice, request.line)?].clone();
        let (account, line) = (
            BillingAccount::new(ledger, invoice.organisation_id)?,
            ParsedInvoiceLine::from_wire(&wire_line, parse_invoice_field(&invoice.currency)?)?,
        );
        let subject = &line.key;
        let meter = subject.meter().filter(|_| line.unit.is_some());

        // Use the rate card version named in the invoice, because the card may have changed since a draft was
        // computed.
        let draft_card =
            ledger.billing_history().rate_card_version(&invoice.rate_card, invoice.rate_card_version);
        let card = match draft_card
            .and_then(|version| version.parsed_card.as_deref().ok())
            .filter(|_| wire_line.kind() == Kind::Usage)
        {
            Some(card) => card,
            None => account.billed_prices(subject.month())?.card,
        };
        let is_billed_on_line = |(_, name): &(RegionId, &str)| {
            meter.is_some_and(|meter| subject.bills_meter_in_region(meter, name, card))
        };

        let covered_days = |tenant: &TenantId| {
            let is_tenant_owned = |day: &Day| account.owns_tenant_on(*tenant, *day);
            (
                *tenant,
                subject
                    .month()
                    .days()
                    .filter(|day| subject.contains_day(*day))
                    .filter(is_tenant_owned)
                    .collect(),
            )
        };

        let may_bill_subject_month = |earlier_invoice: &&v1::Invoice| {
            earlier_invoice.currency == invoice.currency
                && (subject.month().to_string()..invoice.month.clone()).contains(&earlier_invoice.month)
        };
        let previous_cut = account
            .invoices()
            .rev()
            .find(may_bill_subject_month)
            .and_then(|earlier_invoice| earlier_invoice.cut.as_ref());
        let parse_lane_end = |lane: &v1::UsageCutLane| {
            Some((meridian_wire::parse_origin(lane.origin.as_ref()).ok()?, Offset(lane.end)))
        };
        Ok(Self {
            meter,
            regions: ledger.billing_history().regions().filter(is_billed_on_line).map(|(id, _)| id).collect(),
            days_by_tenant: line.tenant_shares.keys().map(covered_days).collect(),
            billed_end_offsets: previous_cut
                .iter()
                .flat_map(|cut| &cut.lanes)
                .filter_map(parse_lane_end)
                .collect(),
            untraced_quantities: line
                .tenant_shares
                .iter()
                .map(|(tenant, share)| (*tenant, share.quantity_in_meter_units))
                .collect(),
            line: wire_line,
            page_range: PageRange::new(request.page_size, &request.page_token)?,
            usage_on_page: Vec::new(),
            total_row_count: 0,
            total_quantity: 0,
        })
    }

    /// Handles an entry that the ledger reports during the replay. Only added usage at or after `billed_end_offsets` is
    /// counted.
    pub fn on_ledger_entry(&mut self, entry: LedgerEvent) {
        if let LedgerEvent::UsageAdded(usage) = entry
            && self.billed_end_offsets.get(&usage.frame.origin).is_none_or(|end| usage.frame.offset >= *end)
        {
            self.add_usage(usage);
        }
    }

    fn add_usage(&mut self, usage: UsageAdded) {
        if Some(usage.meter) != self.meter
            || !self.regions.contains(&usage.frame.origin.region)
            || !self.days_by_tenant.get(&usage.tenant).is_some_and(|days| days.contains(&usage.day))
        {
            return;
        }
        self.untraced_quantities
            .entry(usage.tenant)
            .and_modify(|remaining| *remaining = remaining.saturating_sub(usage.quantity));
        if self.count_row_and_check_on_page(usage.quantity) {
            self.usage_on_page.push(usage);
        }
    }

    /// Adds a row to the row count and the total quantity. Returns whether the row is on the requested page.
    fn count_row_and_check_on_page(&mut self, quantity: i128) -> bool {
        self.total_quantity = self.total_quantity.saturating_add(quantity);
        self.total_row_count += 1;
        self.page_range.0.contains(&(self.total_row_count - 1))
    }

    /// Builds the list of usage frames that explain the invoice line. `ledger` must have applied the usage exactly up
    /// to the invoice's cut.
    pub fn finish(mut self, ledger: &Ledger) -> v1::ListLineFramesResponse {
        ledger.emit_unsealed_accrued_usage(&mut |entry| {
            if let LedgerEvent::UsageAdded(usage) = entry {
                self.add_usage(usage);
            }
        });
        let ledger_facts = ledger.billing_history();
        let frame = |usage: &UsageAdded| v1::LineFrame {
            origin: Some(usage.frame.origin.into()),
            offset: usage.frame.offset.0,
            region: ledger_facts.region_display_name(usage.frame.origin.region),
            window_ms: usage.window_start.0,
            tenant: ledger_facts.tenant_display_name(usage.tenant),
            stream: usage.stream.map(|stream| ledger_facts.stream_display_name(stream)).unwrap_or_default(),
            counted: usage.quantity.to_string(),
            source: usage.source.describe(ledger_facts),
        };
        let mut frames: Vec<_> = self.usage_on_page.iter().map(frame).collect();

        // On an adjustment line, add a result row for each tenant's usage that no usage frame explains. Other lines
        // should have no such usage, so they get no extra row and any difference shows up as a mismatched sum.
        let unexplained_quantities = std::mem::take(&mut self.untraced_quantities);
        let is_adjustment = self.line.kind() == Kind::Adjustment;
        for (tenant, quantity) in
            unexplained_quantities.into_iter().filter(|(_, remaining)| *remaining != 0 && is_adjustment)
        {
            if self.count_row_and_check_on_page(quantity) {
                frames.push(v1::LineFrame {
                    tenant: ledger_facts.tenant_display_name(tenant),
                    counted: quantity.to_string(),
                    source: "usage that was billed while still provisional, or that moved to or from another organisation".to_owned(),
                    ..Default::default()
                });
            }
        }
        v1::ListLineFramesResponse {
            frames,
            next_page_token: self.page_range.next_token(self.total_row_count),
            count: self.total_row_count as u64,
            counted: self.total_quantity.to_string(),
            line: Some(self.line),
        }
    }
}
