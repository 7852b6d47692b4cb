//! RPCs that return invoices and verify them against the ledger.

use meridian_access::Resource;
use meridian_invoice::Explanation;
use meridian_ledger::Books;
use meridian_wire::{ApiError, Reason, v1};

use super::requests::{PAGE, bad_token, given, invalid, page, read_month};
use super::sight::Sight;
use crate::billing::sight::sight;
use crate::billing::state::Billing;
use meridian_reads::own_replicas::blocking;

/// Whether a sealed invoice or credit note matches the request's filters and is visible to the caller.
fn is_listed(invoice: &v1::Invoice, request: &v1::ListInvoicesRequest, sight: &Sight) -> bool {
    let fits = |asked: &str, own: &str| asked.is_empty() || asked == own;
    sight.owns(invoice.organisation_id)
        && fits(&request.organisation, &invoice.organisation)
        && fits(&request.month, &invoice.month)
}

/// Returns one page of invoices. The token is the number of the page's first invoice, so newly sealed invoices do not
/// shift pages.
fn list(
    books: &Books,
    request: &v1::ListInvoicesRequest,
    sight: &Sight,
) -> Result<v1::ListInvoicesResponse, ApiError> {
    let token = &request.page_token;
    let rows = books
        .facts()
        .invoices()
        .iter()
        .rev()
        .map(AsRef::as_ref)
        .filter(|invoice| is_listed(invoice, request, sight));
    let rows = rows.skip_while(|invoice| !token.is_empty() && invoice.number != *token);
    let (invoices, next_page_token) =
        page(rows.map(meridian_invoice::summary), (request.page_size, PAGE), |invoice| {
            invoice.number.clone()
        });
    if invoices.is_empty() && !token.is_empty() {
        return Err(bad_token());
    }
    Ok(v1::ListInvoicesResponse { invoices, next_page_token })
}

impl Billing {
    /// Runs `f` on the requested invoice and the ledger that contains it.
    ///
    /// # Errors
    /// PERMISSION_DENIED if the invoice is not the caller's, whether or not it exists.
    async fn with_invoice<T: Send + 'static>(
        &self,
        named: Option<v1::InvoiceRef>,
        f: impl FnOnce(&Books, v1::Invoice) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (named, sight) = (given(named, "invoice")?, sight(self)?);
        let mut present = self.present_month();
        if named.number.is_empty() {
            if named.organisation.is_empty() {
                return Err(invalid("specify an invoice by its number, or by its organisation and month"));
            }
            self.gateway().may_as_owner(&sight.state, &named.organisation)?;
            self.metered_month(&sight.state, &named.month)?;
            present = self.metered_month(&sight.state, "")?;
        }
        let found =
            self.meter().with_books(move |books| match meridian_invoice::find(books, &named, present) {
                Ok(invoice) => sight.owns(invoice.organisation_id).then(|| f(books, invoice)),
                Err(error) if named.number.is_empty() => {
                    let whose = meridian_invoice::whose(books, &named, present);
                    whose.is_none_or(|id| sight.owns(id)).then_some(Err(error))
                }
                Err(error) => sight.is_of_all().then_some(Err(error)),
            });
        found.await?.unwrap_or_else(|| {
            // The caller may have been granted access in the meantime.
            self.gateway().may(&Resource::Cluster)?;
            Err(ApiError::new(
                Reason::NotReady,
                "the principal's grants changed during the request; try again",
            ))
        })
    }

    pub(super) async fn get_invoice(
        &self,
        request: v1::GetInvoiceRequest,
    ) -> Result<v1::GetInvoiceResponse, ApiError> {
        let format = v1::get_invoice_request::Format::try_from(request.format);
        let format = format.map_err(|_| {
            invalid(format!("this node does not support invoice format {}; upgrade the node", request.format))
        })?;
        let wants_final = request.final_draft;
        let found = self.with_invoice(request.invoice, move |books, mut invoice| {
            if wants_final && invoice.number.is_empty() {
                let month = read_month(&invoice.month)?;
                invoice = meridian_invoice::final_draft(books, invoice.organisation_id, month)?;
            }
            let all = books.facts().invoices_of(invoice.organisation_id).iter();
            let notes = all.filter(|note| !invoice.number.is_empty() && note.corrects == invoice.number);
            let notes = notes.map(|note| meridian_invoice::summary(note)).collect();
            Ok((invoice, notes))
        });
        let (invoice, credit_notes) = found.await?;
        // Render outside the ledger lock, because a large file takes time.
        blocking(move || {
            let file = meridian_invoice::render(&invoice, format);
            let mut answer =
                v1::GetInvoiceResponse { invoice: Some(invoice), credit_notes, ..Default::default() };
            if let Some(file) = file {
                (answer.file, answer.file_name) = (file.bytes, file.name);
                answer.media_type = file.media_type.to_owned();
            }
            Ok(answer)
        })
        .await
    }

    pub(super) async fn list_invoices(
        &self,
        request: v1::ListInvoicesRequest,
    ) -> Result<v1::ListInvoicesResponse, ApiError> {
        let sight = sight(self)?;
        if !request.month.is_empty() {
            read_month(&request.month)?;
        }
        if sight.state.billing().metering().is_none() {
            return Ok(v1::ListInvoicesResponse::default());
        }
        self.meter().with_books(move |books| list(books, &request, &sight)).await?
    }

    pub(super) async fn check_invoice(
        &self,
        request: v1::CheckInvoiceRequest,
    ) -> Result<v1::CheckInvoiceResponse, ApiError> {
        let sealed = self.with_invoice(request.invoice, |_, invoice| Ok(invoice)).await?;
        if sealed.number.is_empty() {
            let v1::Invoice { organisation, month, .. } = sealed;
            let message = format!(
                "the invoice of {organisation} for {month} is a draft; only a sealed invoice can be replayed"
            );
            return Err(ApiError::new(Reason::MonthOpen, message));
        }
        let (books, ()) =
            self.meter().fold_anew(sealed.cut.clone().unwrap_or_default(), (), |(), _| ()).await?;
        blocking(move || Ok(meridian_invoice::replay(&books, &sealed))).await
    }

    pub(super) async fn list_line_frames(
        &self,
        request: v1::ListLineFramesRequest,
    ) -> Result<v1::ListLineFramesResponse, ApiError> {
        let begun = self.with_invoice(request.invoice.clone(), move |books, invoice| {
            Ok((Explanation::new(books, &invoice, &request)?, invoice.cut.unwrap_or_default()))
        });
        let (explanation, cut) = begun.await?;
        let (books, explanation) = self.meter().fold_anew(cut, explanation, Explanation::note).await?;
        blocking(move || Ok(explanation.finish(&books))).await
    }
}
