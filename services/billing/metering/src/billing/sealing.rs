//! RPCs that issue invoices and credit notes. They are computed here from the ledger, and numbered by the catalog.
//!
//! The version of the billing terms is read before the ledger, which then has all facts up to that version. If the
//! catalog still has that version, no input of the computation has changed.

use std::sync::Arc;

use meridian_ledger::Books;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{
    BILLING_COMMAND_BYTES, BillingChange, Catalog, OrganisationRow, invoice_number,
};
use meridian_rating::{Day, Month};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Message as _, Reason, v1};

use super::proposing::until_not_overtaken;
use super::requests::invalid;
use super::usage::metered_regions;
use crate::billing::state::Billing;

/// Invoices are added to one command until it reaches this size, because other catalog changes queue behind it.
const COMMAND_BYTES: usize = 512 * 1024;
/// Maximum size of one invoice, so that the last invoice still fits in the catalog's command size limit.
const INVOICE_BYTES: usize = BILLING_COMMAND_BYTES - COMMAND_BYTES - 64 * 1024;
/// Maximum number of organisations billed per ledger read lock, which blocks ledger updates.
const AT_ONCE: usize = 500;

/// The validated parameters of a `SealInvoices` call.
struct Wanted {
    month: Month,
    /// Empty to seal every organisation that has a rate card.
    organisation: String,
    early: bool,
    is_final: bool,
}

/// The invoices that one catalog command seals.
#[derive(Default)]
struct Round {
    invoices: Vec<v1::Invoice>,
    sealed_before: Vec<String>,
    left_out: Vec<String>,
    /// The first organisation of the next batch, or `None` if this batch is the last.
    next: Option<String>,
}

/// Rejects a month that has started only by this node's clock. Months are sealed in order and permanently.
fn check_begun(state: &Catalog, books: &Books, month: Month) -> Result<(), ApiError> {
    let since = state.billing().metering().map(|metering| Timestamp(metering.since_ms));
    let mut reached = state.regions().map(|region| books.watermark(region.id)).chain(since);
    if reached.any(|time| time >= month.start()) {
        return Ok(());
    }
    let message = format!(
        "cannot seal invoices for {month}: usage metering has not reached that month in any region. If \
         the month has just started, wait a few minutes. Otherwise, check this node's clock"
    );
    Err(ApiError::new(Reason::MonthOpen, message))
}

/// Rejects a month for which some region may still record usage.
fn check_over(state: &Catalog, books: &Books, month: Month) -> Result<(), ApiError> {
    let Some(region) = metered_regions(state).find(|region| books.watermark(region.id) < month.end()) else {
        return Ok(());
    };
    let has = match books.watermark(region.id) {
        Timestamp(0) => "has not sealed any usage window yet".to_owned(),
        through => format!("has sealed its usage only up to {}", Day::of(through)),
    };
    let message = format!(
        "{month} has not ended in all regions: region {} {has}. Wait until `meridian billing status` \
         shows that region in the next month. If you seal early instead, the remaining usage is billed \
         on the next invoice",
        region.name
    );
    Err(ApiError::new(Reason::MonthOpen, message).with("region", &region.name))
}

fn check_size(invoice: v1::Invoice) -> Result<v1::Invoice, ApiError> {
    match invoice.encoded_len() {
        ..=INVOICE_BYTES => Ok(invoice),
        bytes => Err(invalid(format!(
            "the invoice is too large to seal: {bytes} bytes, and the limit is {INVOICE_BYTES}; remove \
             labels, or use fewer per-region prices in the rate card"
        ))),
    }
}

impl Wanted {
    /// Builds the next batch of invoices, starting at `first_organisation`.
    fn round(&self, state: &Catalog, books: &Books, from: &str, at: Timestamp) -> Result<Round, ApiError> {
        check_begun(state, books, self.month)?;
        let over = check_over(state, books, self.month);
        let mut round = Round::default();
        if !self.organisation.is_empty() {
            round.add(books, state.billing().known_organisation(&self.organisation)?, self, &over, at)?;
            return Ok(round);
        }
        if !self.early {
            over.clone()?;
        }
        let mut bytes = 0;
        for (count, row) in state.billing().organisations_from(from).enumerate() {
            let name = &row.organisation.name;
            if count >= AT_ONCE || bytes >= COMMAND_BYTES {
                round.next = Some(name.clone());
                break;
            }
            match round.add(books, row, self, &over, at) {
                Ok(more) => bytes += more,
                // Skip silently. An organisation without a rate card is tried only because it may have had one in that
                // month.
                Err(error)
                    if error.reason == Reason::BadRateCard && row.organisation.rate_card.is_empty() => {}
                Err(error) => round.left_out.push(format!("{name}: {}", error.message)),
            }
        }
        Ok(round)
    }
}

impl Round {
    /// Adds an organisation's invoice to the batch and returns its encoded size.
    fn add(
        &mut self,
        books: &Books,
        row: &OrganisationRow,
        wanted: &Wanted,
        over: &Result<(), ApiError>,
        at: Timestamp,
    ) -> Result<usize, ApiError> {
        let id = row.organisation.id;
        let (month, mut own) = (wanted.month.to_string(), books.facts().invoices_of(id).iter());
        if let Some(sealed) = own.find(|one| one.kind() == v1::invoice::Kind::Invoice && one.month == month) {
            if wanted.is_final && !sealed.is_final {
                let message = format!(
                    "{month} is already sealed as {}, which is not a final invoice. To issue a final \
                     invoice, wait until {} has started, then seal that month as final",
                    sealed.number,
                    wanted.month.next()
                );
                return Err(ApiError::new(Reason::MonthSealed, message));
            }
            self.sealed_before.push(sealed.number.clone());
            return Ok(0);
        }
        if !wanted.early {
            over.clone()?;
        }
        meridian_invoice::is_due(books, id, wanted.month)?;
        let draft = if wanted.is_final { meridian_invoice::final_draft } else { meridian_invoice::draft };
        let draft = draft(books, id, wanted.month)?;
        let invoice = check_size(meridian_invoice::seal(draft, at, over.is_err()))?;
        let bytes = invoice.encoded_len();
        self.invoices.push(invoice);
        Ok(bytes)
    }
}

impl Billing {
    pub(super) async fn seal_invoices(
        &self,
        request: v1::SealInvoicesRequest,
    ) -> Result<v1::SealInvoicesResponse, ApiError> {
        let v1::SealInvoicesRequest { month, organisation, early, final_month } = request;
        self.check_readable()?;
        let is_final = !final_month.is_empty();
        if is_final && (organisation.is_empty() || !month.is_empty()) {
            return Err(invalid(
                "to seal a final invoice, specify `organisation` and `final_month`, and omit `month`",
            ));
        }
        let month = if is_final { final_month } else { month };
        if month.is_empty() {
            return Err(invalid(
                "specify the month to seal, such as 2026-03; there is no default because sealing cannot be undone",
            ));
        }
        let month = self.metered_month(&self.catalog().state(), &month)?;
        if is_final {
            self.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        }
        let wanted = Arc::new(Wanted { month, organisation, early, is_final });
        let (mut answer, mut next) = (v1::SealInvoicesResponse::default(), Some(String::new()));
        while let Some(from) = next {
            let round = until_not_overtaken(|| self.seal_round(wanted.clone(), from.clone())).await?;
            answer.sealed.extend(round.invoices);
            answer.sealed_before.extend(round.sealed_before);
            answer.left_out.extend(round.left_out);
            next = round.next;
        }
        Ok(answer)
    }

    /// Builds and commits one batch. The returned invoices are numbered summaries, ready for the response.
    async fn seal_round(&self, wanted: Arc<Wanted>, from: String) -> Result<Round, ApiError> {
        let (state, at) = (self.catalog().state(), self.clock().now());
        let under = state.billing().terms_version();
        let mut round =
            self.meter().with_books(move |books| wanted.round(&state, books, &from, at)).await??;
        // All invoices come from one ledger read, so they share a cut.
        let Some(first) = round.invoices.first() else { return Ok(round) };
        self.meter().until_cut_is_safe(first.cut.as_ref()).await?;
        let told = |invoice| v1::Invoice { cut: None, ..meridian_invoice::summary(invoice) };
        let told = round.invoices.iter().map(told).collect();
        let invoices = std::mem::replace(&mut round.invoices, told);
        let done =
            self.change_billing(BillingChange::Seal(v1::CatalogInvoices { invoices }), Some(under)).await?;
        for (count, invoice) in (done.first_number..).zip(&mut round.invoices) {
            invoice.number = invoice_number(invoice.kind(), count);
        }
        Ok(round)
    }

    pub(super) async fn create_credit_note(
        &self,
        request: v1::CreateCreditNoteRequest,
    ) -> Result<v1::CreateCreditNoteResponse, ApiError> {
        until_not_overtaken(|| self.try_credit_note(request.clone())).await
    }

    async fn try_credit_note(
        &self,
        request: v1::CreateCreditNoteRequest,
    ) -> Result<v1::CreateCreditNoteResponse, ApiError> {
        let (under, at) = (self.catalog().state().billing().terms_version(), self.clock().now());
        let mut note = self
            .meter()
            .with_books(move |books| meridian_invoice::credit_note(books, &request, at))
            .await??;
        let created = note.number.is_empty();
        if created {
            self.meter().until_cut_is_safe(note.cut.as_ref()).await?;
            let change = BillingChange::Credit(note.clone());
            note.number =
                invoice_number(note.kind(), self.change_billing(change, Some(under)).await?.first_number);
        }
        Ok(v1::CreateCreditNoteResponse { credit_note: Some(note), created })
    }
}
