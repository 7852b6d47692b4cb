//! RPCs that return invoices and verify them against the ledger.

use meridian_access::Resource;
use meridian_invoice::InvoiceLineExplainer;
use meridian_ledger::{Ledger, StoredInvoice};
use meridian_wire::{ApiError, Reason, v1};

use super::requests::{
    MAX_PAGE_SIZE, invalid_argument, invalid_page_token, paginate, parse_month, require_field,
};
use super::visibility::CallerBillingView;
use crate::billing::state::BillingManager;
use crate::billing::visibility::billing_view;
use meridian_reads::local_replicas::run_blocking;

fn matches_filter(filter: &str, value: &str) -> bool {
    filter.is_empty() || filter == value
}

/// Returns one page of invoices. The token is the number of the page's first invoice, so newly sealed invoices do not
/// shift pages.
fn list_invoice_page(
    ledger: &Ledger,
    request: &v1::ListInvoicesRequest,
    view: &CallerBillingView,
) -> Result<v1::ListInvoicesResponse, ApiError> {
    let (page_token, history) = (&request.page_token, ledger.billing_history());
    let end = match page_token.as_str() {
        "" => history.invoices().len(),
        number => history.invoice_index(number).ok_or_else(invalid_page_token)? + 1,
    };
    // Filter by organisation first, to avoid reading other organisations' invoices from disk.
    let may_match = |stored: &&StoredInvoice| {
        view.can_view_organisation(stored.organisation_id)
            && history.organisation(stored.organisation_id).is_none_or(|organisation| {
                let mut versions = organisation.versions().iter();
                versions.any(|(_, version)| matches_filter(&request.organisation, &version.name))
            })
    };
    let rows = history.invoices()[..end].iter().rev().filter(may_match).map(StoredInvoice::load);
    let rows = rows.filter(|invoice| {
        matches_filter(&request.organisation, &invoice.organisation)
            && matches_filter(&request.month, &invoice.month)
    });
    let rows = rows.skip_while(|invoice| !page_token.is_empty() && invoice.number != *page_token);
    let summaries = rows.map(|invoice| meridian_invoice::invoice_summary(&invoice));
    let (invoices, next_page_token) =
        paginate(summaries, (request.page_size, MAX_PAGE_SIZE), |invoice| invoice.number.clone());
    if invoices.is_empty() && !page_token.is_empty() {
        return Err(invalid_page_token());
    }
    Ok(v1::ListInvoicesResponse { invoices, next_page_token })
}

impl BillingManager {
    /// Runs `f` on the requested invoice and the ledger that contains it.
    ///
    /// # Errors
    /// PERMISSION_DENIED if the caller may not view the invoice. The error does not reveal whether the invoice exists.
    async fn with_invoice<T: Send + 'static>(
        &self,
        invoice_ref: Option<v1::InvoiceRef>,
        f: impl FnOnce(&Ledger, v1::Invoice) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (invoice_ref, view) = (require_field(invoice_ref, "invoice")?, billing_view(self)?);
        let mut current_month = self.current_month();
        if invoice_ref.number.is_empty() {
            if invoice_ref.organisation.is_empty() {
                return Err(invalid_argument(
                    "specify an invoice by its number, or by its organisation and month",
                ));
            }
            self.gateway().authorize_org_owner(&view.catalog, &invoice_ref.organisation)?;
            self.parse_metered_month(&view.catalog, &invoice_ref.month)?;
            current_month = self.parse_metered_month(&view.catalog, "")?;
        }
        let invoice_lookup = self.metering_service().with_fresh_ledger(move |ledger| {
            match meridian_invoice::find_invoice(ledger, &invoice_ref, current_month) {
                Ok(invoice) => {
                    view.can_view_organisation(invoice.organisation_id).then(|| f(ledger, invoice))
                }
                Err(error) if invoice_ref.number.is_empty() => {
                    let organisation_id =
                        meridian_invoice::resolve_organisation_id(ledger, &invoice_ref, current_month);
                    organisation_id.is_none_or(|id| view.can_view_organisation(id)).then_some(Err(error))
                }
                Err(error) => view.is_unrestricted().then_some(Err(error)),
            }
        });
        invoice_lookup.await?.unwrap_or_else(|| {
            // The invoice is not visible to the caller, so `authorize` normally fails with PERMISSION_DENIED. If it
            // succeeds, access was granted during this request, and the caller should retry.
            self.gateway().authorize(&Resource::Cluster)?;
            Err(ApiError::new(
                Reason::NotReady,
                "cannot look up the invoice: your permissions changed during the request; try again",
            ))
        })
    }

    pub(super) async fn get_invoice(
        &self,
        request: v1::GetInvoiceRequest,
    ) -> Result<v1::GetInvoiceResponse, ApiError> {
        let format = v1::get_invoice_request::Format::try_from(request.format);
        let format = format.map_err(|_| {
            invalid_argument(format!(
                "this node does not support invoice format {}; upgrade the node",
                request.format
            ))
        })?;
        let wants_final_draft = request.final_draft;
        let invoice_lookup = self.with_invoice(request.invoice, move |ledger, mut invoice| {
            if wants_final_draft && invoice.number.is_empty() {
                let month = parse_month(&invoice.month)?;
                invoice = meridian_invoice::draft_final_invoice(ledger, invoice.organisation_id, month)?;
            }
            let org_invoices = ledger.billing_history().invoices_of(invoice.organisation_id);
            let credit_note_summaries = org_invoices
                .iter()
                .filter(|note| !invoice.number.is_empty() && note.corrects == invoice.number);
            let credit_note_summaries =
                credit_note_summaries.map(|note| meridian_invoice::invoice_summary(note)).collect();
            Ok((invoice, credit_note_summaries))
        });
        let (invoice, credit_notes) = invoice_lookup.await?;
        // Render outside the ledger lock, because a large file takes time.
        run_blocking(move || {
            let file = meridian_invoice::render_invoice_file(&invoice, format);
            let mut response =
                v1::GetInvoiceResponse { invoice: Some(invoice), credit_notes, ..Default::default() };
            if let Some(file) = file {
                (response.file, response.file_name) = (file.bytes, file.name);
                response.media_type = file.media_type.to_owned();
            }
            Ok(response)
        })
        .await
    }

    pub(super) async fn list_invoices(
        &self,
        request: v1::ListInvoicesRequest,
    ) -> Result<v1::ListInvoicesResponse, ApiError> {
        let view = billing_view(self)?;
        if !request.month.is_empty() {
            parse_month(&request.month)?;
        }
        if view.catalog.billing().metering_settings().is_none() {
            return Ok(v1::ListInvoicesResponse::default());
        }
        self.metering_service()
            .with_fresh_ledger(move |ledger| list_invoice_page(ledger, &request, &view))
            .await?
    }

    pub(super) async fn check_invoice(
        &self,
        request: v1::CheckInvoiceRequest,
    ) -> Result<v1::CheckInvoiceResponse, ApiError> {
        let sealed_invoice = self.with_invoice(request.invoice, |_, invoice| Ok(invoice)).await?;
        if sealed_invoice.number.is_empty() {
            let v1::Invoice { organisation, month, .. } = sealed_invoice;
            let message = format!(
                "the invoice of {organisation} for {month} is a draft; only a sealed invoice can be replayed"
            );
            return Err(ApiError::new(Reason::MonthOpen, message));
        }
        let cut = sealed_invoice.cut.clone().unwrap_or_default();
        let recompute = |invoice: v1::Invoice, ledger: &Ledger| {
            meridian_invoice::recompute_and_check_invoice(ledger, &invoice)
        };
        self.metering_service().replay_ledger(cut, sealed_invoice, |_, _| (), recompute).await
    }

    pub(super) async fn list_line_frames(
        &self,
        request: v1::ListLineFramesRequest,
    ) -> Result<v1::ListLineFramesResponse, ApiError> {
        let invoice_lookup = self.with_invoice(request.invoice.clone(), move |ledger, invoice| {
            Ok((InvoiceLineExplainer::new(ledger, &invoice, &request)?, invoice.cut.unwrap_or_default()))
        });
        let (explainer, cut) = invoice_lookup.await?;
        self.metering_service()
            .replay_ledger(
                cut,
                explainer,
                InvoiceLineExplainer::on_ledger_entry,
                InvoiceLineExplainer::finish,
            )
            .await
    }
}
