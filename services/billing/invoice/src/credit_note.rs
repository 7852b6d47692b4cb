//! Creates credit notes. A credit note never exceeds the uncredited amount of the invoice that it corrects, either in
//! total or for any month that the invoice bills.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_ledger::Ledger;
use meridian_rating::{Amount, Currency, Month, split_by_weights};
use meridian_types::{TenantId, Timestamp};
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::account::{self, BillingAccount};
use crate::balances::NetBilledByMonth;
use crate::document::{self, seal_invoice};
use crate::line::{ParsedInvoiceLine, TenantShare, parse_amount, parse_invoice_field};

const MAX_CREDIT_REASON_CHARS: usize = 1_000;

fn invalid_argument_error(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::InvalidArgument, message)
}

/// Returns the requested credit note, sealed but not yet numbered. If the same request has already created a note,
/// returns that note with its number.
///
/// # Errors
/// The invoice or line does not exist, or the amount is not between 0 and the remaining amount.
pub fn create_credit_note(
    ledger: &Ledger,
    request: &v1::CreateCreditNoteRequest,
    sealed_at: Timestamp,
) -> Result<v1::Invoice, ApiError> {
    if request.reason.trim().is_empty() || request.reason.chars().count() > MAX_CREDIT_REASON_CHARS {
        return Err(invalid_argument_error(format!(
            "a credit note requires a reason of at most {MAX_CREDIT_REASON_CHARS} characters"
        )));
    }
    let balance = InvoiceBalance::load(ledger, &request.invoice)?;
    let (currency, max_credit) = (balance.currency, balance.max_refundable_amount(request.line)?);
    let requested_amount = match request.amount.as_str() {
        "" => None,
        text => Some(
            currency
                .parse_amount(text)
                .map_err(|error| invalid_argument_error(format!("amount: {error}")))?,
        ),
    };
    if requested_amount.is_some_and(|requested_amount| requested_amount <= Amount::ZERO) {
        return Err(invalid_argument_error("amount: the amount to credit must be greater than 0"));
    }
    let matches_request = |note: &&v1::Invoice| {
        (&note.reason, note.corrects_line) == (&request.reason, request.line)
            && requested_amount.map_or(max_credit == Amount::ZERO, |requested_amount| {
                note.total == currency.format(-requested_amount)
            })
    };
    if let Some(note) = balance.credit_notes.iter().rev().find(matches_request) {
        return Ok(note.clone());
    }
    Ok(seal_invoice(
        balance.build_credit_note(
            ledger,
            request.line,
            requested_amount.unwrap_or(max_credit),
            &request.reason,
        )?,
        sealed_at,
        false,
    ))
}

/// Recomputes the credit note `note` from the invoice, line, amount and reason that it records. The result is not
/// sealed.
pub(crate) fn recompute_credit_note(ledger: &Ledger, note: &v1::Invoice) -> Result<v1::Invoice, ApiError> {
    let balance = InvoiceBalance::load(ledger, &note.corrects)?;
    balance.build_credit_note(
        ledger,
        note.corrects_line,
        -parse_amount(balance.currency, &note.total)?,
        &note.reason,
    )
}

/// Returns an invoice's lines net of its credit notes.
pub(crate) fn lines_net_of_credits(
    account: &BillingAccount,
    invoice: &v1::Invoice,
) -> Result<Vec<ParsedInvoiceLine>, ApiError> {
    let (currency, mut lines) =
        (parse_invoice_field(&invoice.currency)?, ParsedInvoiceLine::parse_all(invoice)?);
    let credit_notes = account.credit_notes().filter(|note| note.corrects == invoice.number);
    for correction_line in credit_notes.flat_map(|note| &note.lines) {
        if let Some(line) = lines.get_mut((correction_line.corrects_line as usize).wrapping_sub(1)) {
            line.add_tenant_shares(&ParsedInvoiceLine::from_wire(correction_line, currency)?, 1);
        }
    }
    Ok(lines)
}

/// An invoice net of its credit notes.
struct InvoiceBalance {
    invoice: Arc<v1::Invoice>,
    credit_notes: Vec<v1::Invoice>,
    currency: Currency,
    lines_net_of_credits: Vec<ParsedInvoiceLine>,
    net_billed_by_month: NetBilledByMonth,
}

impl InvoiceBalance {
    fn load(ledger: &Ledger, number: &str) -> Result<Self, ApiError> {
        let invoice = account::find_sealed_invoice(ledger, number)?;
        if invoice.kind() != v1::invoice::Kind::Invoice {
            return Err(invalid_argument_error(format!(
                "{} is a credit note; specify an invoice, such as {}",
                invoice.number, invoice.corrects
            )));
        }
        let account = BillingAccount::new(ledger, invoice.organisation_id)?;
        let credit_notes: Vec<_> =
            account.credit_notes().filter(|note| note.corrects == invoice.number).cloned().collect();
        let (currency, lines) =
            (parse_invoice_field(&invoice.currency)?, lines_net_of_credits(&account, &invoice)?);
        Ok(Self {
            invoice,
            credit_notes,
            currency,
            lines_net_of_credits: lines,
            net_billed_by_month: NetBilledByMonth::for_account(&account)?,
        })
    }

    /// Groups the creditable lines by billed month, and returns each month's credit limit and line indexes.
    /// `line_number` selects one line, counting from 1; 0 selects the whole invoice.
    fn creditable_lines_by_month(&self, line_number: u32) -> Vec<(Amount, Vec<usize>)> {
        let mut line_indexes_by_month: BTreeMap<Month, Vec<usize>> = BTreeMap::new();
        for (index, entry) in self.lines_net_of_credits.iter().enumerate() {
            if (line_number == 0 || line_number as usize == index + 1) && entry.amount() > Amount::ZERO {
                line_indexes_by_month.entry(entry.key.month()).or_default().push(index);
            }
        }
        let with_credit_limit = |(month, indexes): (Month, Vec<usize>)| {
            let billed_amount: Amount =
                indexes.iter().map(|index| self.lines_net_of_credits[*index].amount()).sum();
            (billed_amount.min(self.net_billed_by_month.net_billed_amount(month, self.currency)), indexes)
        };
        line_indexes_by_month.into_iter().map(with_credit_limit).collect()
    }

    /// Splits the requested amount across the invoice's lines.
    fn allocate_across_lines(&self, line_number: u32, requested_amount: Amount) -> Vec<Amount> {
        let (sources, mut parts) = (
            self.creditable_lines_by_month(line_number),
            vec![Amount::ZERO; self.lines_net_of_credits.len()],
        );
        let amounts_by_month = split_by_weights(
            -requested_amount,
            &Vec::from_iter(sources.iter().map(|(limit, _)| limit.non_negative_weight())),
        );
        for ((_, indexes), part) in sources.into_iter().zip(amounts_by_month) {
            let line_weights = Vec::from_iter(
                indexes.iter().map(|index| self.lines_net_of_credits[*index].amount().non_negative_weight()),
            );
            indexes
                .into_iter()
                .zip(split_by_weights(part, &line_weights))
                .for_each(|(index, part)| parts[index] = part);
        }
        parts
    }

    /// Returns whether a credit note for `requested_amount` exactly cancels what remains of every invoice line, without
    /// exceeding the net amount billed for any month.
    fn is_fully_credited_by(&self, requested_amount: Amount) -> bool {
        let mut amounts_by_month: BTreeMap<Month, Amount> = BTreeMap::new();
        self.lines_net_of_credits
            .iter()
            .for_each(|entry| *amounts_by_month.entry(entry.key.month()).or_default() += entry.amount());
        requested_amount == amounts_by_month.values().copied().sum()
            && amounts_by_month.into_iter().all(|(month, billed)| {
                billed <= self.net_billed_by_month.net_billed_amount(month, self.currency)
            })
    }

    /// Returns the amount that can still be credited on an invoice line, or on the whole invoice if `line_number` is 0.
    /// Amounts paid by rate card credits are not refunded.
    fn max_refundable_amount(&self, line_number: u32) -> Result<Amount, ApiError> {
        let invoice_total: Amount = self.lines_net_of_credits.iter().map(ParsedInvoiceLine::amount).sum();
        if line_number > 0 {
            account::line_number_to_index(&self.invoice, line_number)?;
        }
        let max_credit = invoice_total
            .min(self.creditable_lines_by_month(line_number).into_iter().map(|(limit, _)| limit).sum());
        Ok(max_credit.max(Amount::ZERO))
    }

    fn build_credit_note(
        &self,
        ledger: &Ledger,
        line_number: u32,
        requested_amount: Amount,
        reason: &str,
    ) -> Result<v1::Invoice, ApiError> {
        let (invoice, currency, max_credit) =
            (&*self.invoice, self.currency, self.max_refundable_amount(line_number)?);
        let target_description = if line_number == 0 {
            invoice.number.clone()
        } else {
            format!("line {line_number} of {}", invoice.number)
        };
        if max_credit == Amount::ZERO {
            return Err(invalid_argument_error(format!(
                "{target_description} has no remaining amount to credit"
            )));
        }
        if requested_amount > max_credit {
            return Err(invalid_argument_error(format!(
                "cannot credit that amount: at most {} {currency} can still be credited on {target_description}",
                currency.format(max_credit)
            )));
        }

        let line_amounts = self.allocate_across_lines(line_number, requested_amount);
        // When the note cancels the whole invoice or line, negate each tenant's share exactly, because a proportional
        // split would ignore negative shares.
        let is_full_credit = self.is_fully_credited_by(requested_amount);
        let mut lines = Vec::new();
        for ((remaining_line, billed_line), part) in
            self.lines_net_of_credits.iter().zip(&invoice.lines).zip(line_amounts)
        {
            let owed_amounts = remaining_line.tenant_shares.values().map(|share| share.amount);
            let tenant_amounts =
                if is_full_credit || (part != Amount::ZERO && part == -remaining_line.amount()) {
                    owed_amounts.map(|amount| -amount).collect()
                } else {
                    split_by_weights(part, &Vec::from_iter(owed_amounts.map(Amount::non_negative_weight)))
                };
            if tenant_amounts.iter().all(|part| *part == Amount::ZERO) {
                continue;
            }
            let shares =
                remaining_line.tenant_shares.keys().zip(tenant_amounts).filter(|(_, amount)| amount.0 != 0);
            let correction_line = ParsedInvoiceLine {
                key: remaining_line.key.clone(),
                unit: None,
                pricing_steps: vec![format!(
                    "of {} that is left of line {}",
                    currency.format(remaining_line.amount()),
                    billed_line.number
                )],
                tenant_shares: shares
                    .map(|(tenant, amount)| (*tenant, TenantShare { quantity_in_meter_units: 0, amount }))
                    .collect(),
            };
            let wire_line = v1::InvoiceLine {
                description: format!("Correction: {}", billed_line.description),
                corrects_line: billed_line.number,
                ..correction_line.to_wire(Kind::Correction, currency)
            };
            lines.push((correction_line, wire_line));
        }

        let mut note = v1::Invoice {
            number: String::new(),
            kind: v1::invoice::Kind::CreditNote.into(),
            cut: Some(ledger.applied_cut()),
            corrects: invoice.number.clone(),
            corrects_line: line_number,
            is_final: false,
            reason: reason.to_owned(),
            ..document::invoice_summary(invoice)
        };
        let tenants: BTreeMap<u32, _> = invoice.tenants.iter().map(|tenant| (tenant.id, tenant)).collect();
        let describe_tenant = |id: TenantId| tenants.get(&id.0).copied().cloned().unwrap_or_default();
        document::set_invoice_lines(&mut note, currency, lines, describe_tenant)?;
        Ok(note)
    }
}
