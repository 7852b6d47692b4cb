//! RPCs that issue invoices and credit notes. This module computes the documents from the ledger, and the catalog
//! numbers them.
//!
//! The version of the billing terms is read before the ledger, so the ledger includes all billing changes up to that
//! version. If the catalog still has that version when the documents are committed, no input of the computation has
//! changed.

use std::sync::Arc;

use meridian_ledger::Ledger;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{
    BillingChange, Catalog, MAX_BILLING_COMMAND_BYTES, OrganisationRow, RegionState, format_invoice_number,
};
use meridian_rating::{Day, Month};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Message as _, Reason, v1};

use super::proposals::retry_on_conflict;
use super::requests::invalid_argument;
use super::usage::metered_regions;
use crate::billing::state::BillingManager;

/// Size at which no more invoices are added to a catalog command. Commands are kept small because other catalog changes
/// queue behind them.
const TARGET_INVOICE_BATCH_BYTES: usize = 512 * 1024;
/// Maximum size of one invoice. A catalog command collects invoices until it reaches `TARGET_INVOICE_BATCH_BYTES`, and must
/// stay within `MAX_BILLING_COMMAND_BYTES` after its last invoice is added.
const MAX_INVOICE_BYTES: usize = MAX_BILLING_COMMAND_BYTES - TARGET_INVOICE_BATCH_BYTES - 64 * 1024;
/// Maximum number of organisations billed each time the ledger's read lock is taken, because the lock blocks ledger
/// updates.
const MAX_ORGANISATIONS_PER_BATCH: usize = 500;

/// The validated parameters of a `SealInvoices` call.
struct InvoiceSealRequest {
    month: Month,
    /// The organisation to invoice. Empty to invoice every organisation that has a rate card.
    organisation: String,
    allow_before_month_end: bool,
    is_final_invoice: bool,
}

/// The invoices that one catalog command seals.
#[derive(Default)]
struct InvoiceSealBatch {
    invoices: Vec<v1::Invoice>,
    already_sealed_invoice_numbers: Vec<String>,
    skip_reasons: Vec<String>,
    /// The first organisation of the next batch, or `None` if this batch is the last.
    next_organisation: Option<String>,
}

/// Rejects `month` unless the recorded usage shows that the month has started. This node's clock is not enough
/// evidence, because months are invoiced in order and invoicing a future month cannot be undone.
fn check_month_started(state: &Catalog, ledger: &Ledger, month: Month) -> Result<(), ApiError> {
    let metering_start = state.billing().metering_settings().map(|metering| Timestamp(metering.since_ms));
    let mut watermarks = state.regions().map(|region| ledger.watermark(region.id)).chain(metering_start);
    if watermarks.any(|time| time >= month.start()) {
        return Ok(());
    }
    let message = format!(
        "cannot seal invoices for {month}: usage metering has not reached that month in any region. If \
         the month has just started, wait a few minutes. Otherwise, check this node's clock"
    );
    Err(ApiError::new(Reason::MonthOpen, message))
}

/// Rejects a month for which some active region may still record usage. A region that is joining or draining is not
/// waited for: any usage that it reports late is billed on the next invoice.
fn check_month_ended(state: &Catalog, ledger: &Ledger, month: Month) -> Result<(), ApiError> {
    let mut active_regions = metered_regions(state).filter(|region| region.state == RegionState::Active);
    let Some(region) = active_regions.find(|region| ledger.usage_complete_through(region.id) < month.end())
    else {
        return Ok(());
    };
    let sealing_status_text = match ledger.watermark(region.id) {
        Timestamp(0) => "has not sealed any usage window yet".to_owned(),
        through => format!("has sealed its usage only up to {}", Day::of(through)),
    };
    let message = format!(
        "{month} has not ended in all regions: region {} {sealing_status_text}. Wait until `meridian billing \
         status` shows that region in the next month, or seal early to bill the remaining usage on the \
         next invoice",
        region.name
    );
    Err(ApiError::new(Reason::MonthOpen, message).with("region", &region.name))
}

fn check_invoice_size(invoice: v1::Invoice) -> Result<v1::Invoice, ApiError> {
    match invoice.encoded_len() {
        ..=MAX_INVOICE_BYTES => Ok(invoice),
        bytes => Err(invalid_argument(format!(
            "the invoice is too large to seal ({bytes} bytes; the limit is {MAX_INVOICE_BYTES}). Remove \
             labels, or use fewer per-region prices in the rate card"
        ))),
    }
}

impl InvoiceSealRequest {
    /// Builds the next batch of invoices, starting at `first_organisation`.
    fn build_batch(
        &self,
        state: &Catalog,
        ledger: &Ledger,
        first_organisation: &str,
        now: Timestamp,
    ) -> Result<InvoiceSealBatch, ApiError> {
        check_month_started(state, ledger, self.month)?;
        let month_end_check = check_month_ended(state, ledger, self.month);
        let mut batch = InvoiceSealBatch::default();
        if !self.organisation.is_empty() {
            batch.add_invoice(
                ledger,
                state.billing().require_organisation(&self.organisation)?,
                self,
                &month_end_check,
                now,
            )?;
            return Ok(batch);
        }
        if !self.allow_before_month_end {
            month_end_check.clone()?;
        }
        let mut batch_bytes = 0;
        for (count, row) in state.billing().organisations_starting_at(first_organisation).enumerate() {
            let name = &row.organisation.name;
            if count >= MAX_ORGANISATIONS_PER_BATCH || batch_bytes >= TARGET_INVOICE_BATCH_BYTES {
                batch.next_organisation = Some(name.clone());
                break;
            }
            match batch.add_invoice(ledger, row, self, &month_end_check, now) {
                Ok(invoice_bytes) => batch_bytes += invoice_bytes,
                // Silently skip an organisation that has no rate card, now or for the invoiced month. The organisation
                // was a candidate only because it might have had a rate card in that month.
                Err(error)
                    if error.reason == Reason::BadRateCard && row.organisation.rate_card.is_empty() => {}
                Err(error) => batch.skip_reasons.push(format!("{name}: {}", error.message)),
            }
        }
        Ok(batch)
    }
}

impl InvoiceSealBatch {
    /// Adds an organisation's invoice to the batch and returns its encoded size.
    fn add_invoice(
        &mut self,
        ledger: &Ledger,
        row: &OrganisationRow,
        seal_request: &InvoiceSealRequest,
        month_end_check: &Result<(), ApiError>,
        now: Timestamp,
    ) -> Result<usize, ApiError> {
        let id = row.organisation.id;
        let (month, org_invoices) =
            (seal_request.month.to_string(), ledger.billing_history().invoices_of(id));
        if let Some(sealed_invoice) = org_invoices
            .iter()
            .find(|existing| existing.kind() == v1::invoice::Kind::Invoice && existing.month == month)
        {
            if seal_request.is_final_invoice && !sealed_invoice.is_final {
                let message = format!(
                    "cannot issue a final invoice for {month}: the month is already sealed as regular \
                     invoice {}. Wait until {} has started, then seal that month as final",
                    sealed_invoice.number,
                    seal_request.month.next()
                );
                return Err(ApiError::new(Reason::MonthSealed, message));
            }
            self.already_sealed_invoice_numbers.push(sealed_invoice.number.clone());
            return Ok(0);
        }
        if !seal_request.allow_before_month_end {
            month_end_check.clone()?;
        }
        meridian_invoice::check_sealable(ledger, id, seal_request.month)?;
        let draft = if seal_request.is_final_invoice {
            meridian_invoice::draft_final_invoice
        } else {
            meridian_invoice::draft_invoice
        };
        let draft = draft(ledger, id, seal_request.month)?;
        let invoice =
            check_invoice_size(meridian_invoice::seal_invoice(draft, now, month_end_check.is_err()))?;
        let invoice_bytes = invoice.encoded_len();
        self.invoices.push(invoice);
        Ok(invoice_bytes)
    }
}

/// Makes a dry run inconclusive after a change of the terms, which the ledger never gets.
fn check_ledger_has_terms(billing: &BillingManager) -> Result<(), ApiError> {
    let Some(dry_run) = billing.gateway().dry_run() else { return Ok(()) };
    let version = billing.catalog().state().billing().invoicing_terms_version();
    if version == dry_run.initial_catalog.billing().invoicing_terms_version() {
        return Ok(());
    }
    let message =
        "cannot check an invoice or credit note after another billing change; make that change first";
    Err(ApiError::new(Reason::NotReady, message))
}

impl BillingManager {
    pub(super) async fn seal_invoices(
        &self,
        request: v1::SealInvoicesRequest,
    ) -> Result<v1::SealInvoicesResponse, ApiError> {
        let v1::SealInvoicesRequest { month, organisation, early: allow_before_month_end, final_month } =
            request;
        self.check_serves_reads()?;
        check_ledger_has_terms(self)?;
        let is_final_invoice = !final_month.is_empty();
        if is_final_invoice && (organisation.is_empty() || !month.is_empty()) {
            return Err(invalid_argument(
                "to seal a final invoice, specify `organisation` and `final_month`, and omit `month`",
            ));
        }
        let month = if is_final_invoice { final_month } else { month };
        if month.is_empty() {
            return Err(invalid_argument(
                "specify the month to seal, such as 2026-03; there is no default because sealing cannot be undone",
            ));
        }
        let month = self.parse_metered_month(&self.catalog().state(), &month)?;
        if is_final_invoice {
            self.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        }
        let seal_request =
            Arc::new(InvoiceSealRequest { month, organisation, allow_before_month_end, is_final_invoice });
        let (mut response, mut next_organisation) =
            (v1::SealInvoicesResponse::default(), Some(String::new()));
        while let Some(first_organisation) = next_organisation {
            let batch =
                retry_on_conflict(|| self.seal_batch(seal_request.clone(), first_organisation.clone()))
                    .await?;
            response.sealed.extend(batch.invoices);
            response.sealed_before.extend(batch.already_sealed_invoice_numbers);
            response.left_out.extend(batch.skip_reasons);
            next_organisation = batch.next_organisation;
        }
        Ok(response)
    }

    /// Builds and seals one batch of invoices, starting at `first_organisation`. The result holds a summary of each
    /// invoice with its invoice number, ready for the response.
    async fn seal_batch(
        &self,
        seal_request: Arc<InvoiceSealRequest>,
        first_organisation: String,
    ) -> Result<InvoiceSealBatch, ApiError> {
        let (state, now) = (self.catalog().state(), self.clock().now());
        let terms_version = state.billing().invoicing_terms_version();
        let mut batch = self
            .metering_service()
            .with_fresh_ledger(move |ledger| {
                seal_request.build_batch(&state, ledger, &first_organisation, now)
            })
            .await??;
        // All invoices in the batch come from one read of the ledger, so the first invoice's `cut` (its position in
        // the usage stream) applies to all of them.
        let Some(first_invoice) = batch.invoices.first() else { return Ok(batch) };
        self.metering_service().wait_until_cut_mirrored(first_invoice.cut.as_ref()).await?;
        let summarise = |invoice| v1::Invoice { cut: None, ..meridian_invoice::invoice_summary(invoice) };
        let summaries = batch.invoices.iter().map(summarise).collect();
        let invoices = std::mem::replace(&mut batch.invoices, summaries);
        let outcome = self
            .commit_billing_change(BillingChange::Seal(v1::CatalogInvoices { invoices }), Some(terms_version))
            .await?;
        for (sequence_number, invoice) in (outcome.first_invoice_number..).zip(&mut batch.invoices) {
            invoice.number = format_invoice_number(invoice.kind(), sequence_number);
        }
        Ok(batch)
    }

    pub(super) async fn create_credit_note(
        &self,
        request: v1::CreateCreditNoteRequest,
    ) -> Result<v1::CreateCreditNoteResponse, ApiError> {
        check_ledger_has_terms(self)?;
        retry_on_conflict(|| self.try_create_credit_note(request.clone())).await
    }

    async fn try_create_credit_note(
        &self,
        request: v1::CreateCreditNoteRequest,
    ) -> Result<v1::CreateCreditNoteResponse, ApiError> {
        let (terms_version, now) =
            (self.catalog().state().billing().invoicing_terms_version(), self.clock().now());
        let mut note = self
            .metering_service()
            .with_fresh_ledger(move |ledger| meridian_invoice::create_credit_note(ledger, &request, now))
            .await??;
        let is_new_note = note.number.is_empty();
        if is_new_note {
            self.metering_service().wait_until_cut_mirrored(note.cut.as_ref()).await?;
            let change = BillingChange::Credit(note.clone());
            note.number = format_invoice_number(
                note.kind(),
                self.commit_billing_change(change, Some(terms_version)).await?.first_invoice_number,
            );
            if let Some(dry_run) = self.gateway().dry_run() {
                let effect = "get a credit note, which cannot be withdrawn";
                dry_run.report(
                    v1::consequence::Kind::Irreversible,
                    &format!("invoice {}", note.corrects),
                    effect,
                );
            }
        }
        Ok(v1::CreateCreditNoteResponse { credit_note: Some(note), created: is_new_note })
    }
}
