//! Reads the stream system/usage, which holds all usage and invoices, back from a backup.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use meridian_sdk::{Admin, v1};
use meridian_types::{Offset, Origin, Timestamp};
use meridian_wire::Message as _;
use serde::Serialize;
use v1::billing_fact::Fact;

use crate::archive::Archive;
use crate::manifest::StreamEntry;
use crate::merge::decode_records;
use crate::{BackupError, BackupLocation};

/// Receives usage frames: the lane's origin, the offset and the value.
pub type UsageFrameVisitor<'a> = &'a mut (dyn FnMut(Origin, Offset, &[u8]) + Send);

/// Visits the usage frames of a backup, in the order that the ledger needs. Reads the latest backup if `backup_number`
/// is `None`. Returns the backup's start time.
///
/// # Errors
/// [`BackupError`] if the backup cannot be read, or if its usage data is missing or incomplete.
pub async fn read_usage_from_backup(
    location: &BackupLocation,
    backup_number: Option<u64>,
    visit_frame: UsageFrameVisitor<'_>,
) -> Result<Timestamp, BackupError> {
    let archive = Archive::open(location).await?;
    let manifest = archive.require_backup(backup_number).await?;
    let entry = manifest.streams.iter().find(|entry| entry.is_usage_stream()).ok_or_else(|| {
        BackupError::InvalidInput(format!(
            "backup {} in {} contains no usage. Possible causes: metering was not enabled, the \
             credentials could not read system/usage, or a release before 0.3.0 wrote the backup",
            manifest.backup_number,
            location.name()
        ))
    })?;
    if let Some(gap) = entry.omissions(0, &manifest.regions).next() {
        return Err(BackupError::Damaged(format!(
            "cannot compute usage totals: the backup is missing {gap}"
        )));
    }
    visit_usage_frames(&archive, entry, visit_frame).await?;
    Ok(Timestamp(manifest.begun_at_ms))
}

/// Visits all usage frames. Reads the packs once per region incarnation, because the ledger must process a region's
/// incarnations in order.
async fn visit_usage_frames(
    archive: &Archive,
    entry: &StreamEntry,
    visit_frame: UsageFrameVisitor<'_>,
) -> Result<(), BackupError> {
    for incarnation in entry.lanes.iter().map(|lane| lane.lane.incarnation).collect::<BTreeSet<_>>() {
        let mut packs = std::pin::pin!(archive.read_packs(entry));
        while let Some(pack) = packs.next().await {
            for batch in pack?.map_err(BackupError::Damaged)?.batches() {
                let batch = batch.map_err(BackupError::Damaged)?;
                if batch.lane.incarnation == incarnation {
                    let origin = batch.lane.origin();
                    for record in decode_records(batch)? {
                        visit_frame(origin, record.offset, record.event.value.as_deref().unwrap_or_default());
                    }
                }
            }
        }
    }
    Ok(())
}

/// The highest invoice and credit note numbers issued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InvoiceNumbers {
    /// The highest invoice number, or 0 if no invoice was issued.
    pub last_invoice_number: u64,
    /// The highest credit note number, or 0 if no credit note was issued.
    pub last_credit_note_number: u64,
}

/// The last month for which the backed-up cluster invoiced an organisation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LastInvoicedMonth {
    /// The month, such as `2026-03`.
    pub month: String,
    /// Whether the organisation's opening balance was restored in this cluster, so that its spending commitments and
    /// credits continue.
    #[serde(rename = "carried_over")]
    pub is_balance_carried_over: bool,
}

/// The organisations, invoices and credit notes in a backup. Their records may be repeated and arrive in any order.
#[derive(Debug, Default)]
pub(crate) struct InvoiceHistory {
    highest_invoice_numbers: InvoiceNumbers,
    /// The newest version of each organisation, by id.
    organisations: BTreeMap<u64, v1::Organisation>,
    deleted_organisation_ids: BTreeSet<u64>,
    /// Invoices by organisation id, then invoice number.
    invoices: BTreeMap<u64, BTreeMap<String, v1::Invoice>>,
    /// The last invoiced month of each organisation, by name. Set by `restore`.
    pub last_invoiced_months: BTreeMap<String, LastInvoicedMonth>,
}

impl InvoiceHistory {
    /// Reads the invoice history from a backup, and sets the cluster's invoice numbers and opening balances. Returns
    /// the last invoice and credit note numbers, or `None` if the backup has no invoices or the cluster has already
    /// issued invoices.
    pub(crate) async fn restore(
        &mut self,
        archive: &Archive,
        entry: &StreamEntry,
        admin: &Admin,
    ) -> Result<Option<InvoiceNumbers>, BackupError> {
        visit_usage_frames(archive, entry, &mut |_, _, frame| self.add_frame(frame)).await?;
        let InvoiceNumbers { last_invoice_number, last_credit_note_number } = self.highest_invoice_numbers;
        if last_invoice_number == 0 {
            return Ok(None);
        }
        let are_numbers_restored =
            admin.restore_invoice_numbers(last_invoice_number, last_credit_note_number).await?;
        let balances = self.opening_balances()?;
        for (name, balance) in &balances {
            admin.restore_opening_balance(name, balance.clone()).await?;
        }
        let organisations = admin.list_organisations().await?;
        let current_balances: BTreeMap<_, _> =
            organisations.into_iter().filter_map(|row| Some((row.name, row.opening_balance?))).collect();
        for (name, balance) in balances {
            let is_balance_carried_over = current_balances.get(&name) == Some(&balance);
            self.last_invoiced_months
                .insert(name, LastInvoicedMonth { month: balance.invoiced_through, is_balance_carried_over });
        }
        Ok(are_numbers_restored.then_some(self.highest_invoice_numbers))
    }

    /// Returns the balances of the organisations that have been invoiced and are not deleted, keyed by organisation
    /// name.
    fn opening_balances(&self) -> Result<BTreeMap<String, v1::OpeningBalance>, BackupError> {
        let InvoiceNumbers { last_invoice_number, last_credit_note_number } = self.highest_invoice_numbers;
        let mut balances = BTreeMap::new();
        for row in self.organisations.values().filter(|row| !self.deleted_organisation_ids.contains(&row.id))
        {
            let organisation_invoices = self.invoices.get(&row.id).into_iter().flat_map(BTreeMap::values);
            let balance = meridian_invoice::opening_balance(row, organisation_invoices).map_err(|error| {
                BackupError::InvalidInput(format!("organisation {}: {}", row.name, error.message))
            })?;
            if let Some(balance) = balance {
                balances.insert(
                    row.name.clone(),
                    v1::OpeningBalance {
                        invoices: last_invoice_number,
                        credit_notes: last_credit_note_number,
                        ..balance
                    },
                );
            }
        }
        Ok(balances)
    }

    fn add_frame(&mut self, frame: &[u8]) {
        let frame = v1::UsageFrame::decode(frame).ok().and_then(|frame| frame.frame);
        let Some(v1::usage_frame::Frame::Facts(facts)) = frame else { return };
        facts.facts.into_iter().filter_map(|fact| fact.fact).for_each(|fact| self.add_fact(fact));
    }

    fn add_fact(&mut self, fact: Fact) {
        let InvoiceNumbers { last_invoice_number, last_credit_note_number } =
            &mut self.highest_invoice_numbers;
        match fact {
            Fact::Invoice(invoice) => {
                let sequence_number: Option<u64> =
                    invoice.number.split_once('-').and_then(|(_, digits)| digits.parse().ok());
                let highest_number = if invoice.kind() == v1::invoice::Kind::CreditNote {
                    last_credit_note_number
                } else {
                    last_invoice_number
                };
                *highest_number = sequence_number.unwrap_or(0).max(*highest_number);
                self.invoices
                    .entry(invoice.organisation_id)
                    .or_default()
                    .insert(invoice.number.clone(), invoice);
            }
            Fact::Organisation(row) => {
                if let Some(balance) = &row.opening_balance {
                    *last_invoice_number = balance.invoices.max(*last_invoice_number);
                    *last_credit_note_number = balance.credit_notes.max(*last_credit_note_number);
                }
                if self.organisations.get(&row.id).is_none_or(|existing| existing.version < row.version) {
                    self.organisations.insert(row.id, row);
                }
            }
            Fact::OrganisationDeleted(id) => _ = self.deleted_organisation_ids.insert(id),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn organisation(id: u64, name: &str, opening_balance: Option<v1::OpeningBalance>) -> Fact {
        Fact::Organisation(v1::Organisation { id, name: name.into(), opening_balance, ..Default::default() })
    }

    #[test]
    fn tracks_highest_numbers_and_last_invoiced_months() {
        use v1::invoice::Kind::{CreditNote, Invoice};

        let mut history = InvoiceHistory::default();
        for (id, name) in [(1, "acme"), (2, "beta"), (3, "deleted"), (4, "never-invoiced")] {
            history.add_fact(organisation(id, name, None));
        }
        history.add_fact(Fact::OrganisationDeleted(3));
        for (kind, number, organisation_id, month) in [
            (Invoice, "INV-000003", 1, "2026-03"),
            (Invoice, "INV-000001", 1, "2026-02"),
            (Invoice, "INV-000002", 2, "2026-02"),
            (Invoice, "INV-000004", 3, "2026-02"),
            (CreditNote, "CN-000001", 2, "2026-04"),
        ] {
            history.add_fact(Fact::Invoice(v1::Invoice {
                kind: kind.into(),
                number: number.into(),
                organisation_id,
                month: month.into(),
                currency: "EUR".into(),
                ..Default::default()
            }));
        }
        assert_eq!(
            history.highest_invoice_numbers,
            InvoiceNumbers { last_invoice_number: 4, last_credit_note_number: 1 }
        );
        let mut balances = history.opening_balances().unwrap();
        let invoiced_through_months: Vec<_> =
            balances.iter().map(|(name, row)| (&name[..], &row.invoiced_through[..])).collect();
        assert_eq!(invoiced_through_months, [("acme", "2026-03"), ("beta", "2026-02")]);

        let mut restored_history = InvoiceHistory::default();
        restored_history.add_fact(organisation(1, "acme", balances.remove("acme")));
        assert_eq!(
            restored_history.highest_invoice_numbers, history.highest_invoice_numbers,
            "a second restore continues the numbers too"
        );
    }
}
