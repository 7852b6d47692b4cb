//! Gives invoicing code one organisation's billing data from the ledger: its months, rate cards, tenants, usage and
//! invoices.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_ledger::{Ledger, OrganisationHistory, RateCardVersion};
use meridian_rating::{BillingTerms, Day, Meter, Month, PricingError, RateCard, UsageQuantity};
use meridian_types::{TenantId, Timestamp, counted};
use meridian_wire::v1::invoice::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::line::{InvoiceLineKey, parse_invoice_field};

/// How far into the future an invoice may be drafted. Limited because every earlier month must be rated first.
const MAX_DRAFT_LOOKAHEAD_MS: u64 = 400 * 86_400_000;

pub(crate) struct BillingAccount<'a> {
    pub(crate) ledger: &'a Ledger,
    pub(crate) organisation_id: u64,
    /// The month in which the organisation was created.
    pub(crate) first_month: Month,
    history: &'a OrganisationHistory,
    /// The organisation's sealed invoices and credit notes. Loaded on first use, because they may be on disk.
    sealed_documents: OnceCell<SealedDocuments>,
    /// For each tenant, the latest version of the organisation in which the tenant is listed, and the tenant's entry in
    /// that version.
    tenants: OnceCell<BTreeMap<TenantId, (&'a v1::Organisation, &'a v1::OrganisationTenant)>>,
}

struct SealedDocuments {
    invoices: BTreeMap<Month, Arc<v1::Invoice>>,
    credit_notes: Vec<Arc<v1::Invoice>>,
}

/// One version of a rate card.
pub(crate) struct RateCardPrices<'a> {
    pub(crate) name: &'a str,
    pub(crate) version: u64,
    pub(crate) card: &'a RateCard,
}

/// A tenant's usage of one meter in one region, on the days of a month on which it belonged to the organisation.
pub(crate) struct TenantUsage {
    pub(crate) tenant: TenantId,
    pub(crate) meter: Meter,
    pub(crate) region: String,
    pub(crate) month: Month,
    pub(crate) daily_quantities: [UsageQuantity; 31],
}

pub(crate) fn saturating_sum(amounts: impl IntoIterator<Item = UsageQuantity>) -> UsageQuantity {
    amounts.into_iter().fold(0, UsageQuantity::saturating_add)
}

impl TenantUsage {
    /// Iterates over the days that have usage.
    pub(crate) fn days_with_usage(&self) -> impl Iterator<Item = (Day, UsageQuantity)> {
        self.month.days().zip(self.daily_quantities).filter(|(_, quantity)| *quantity > 0)
    }

    pub(crate) fn total_quantity(&self) -> UsageQuantity {
        saturating_sum(self.daily_quantities)
    }

    /// Returns how much of this usage is billed on the invoice line identified by `subject`. The line and the usage
    /// must be for the same month.
    pub(crate) fn quantity_billed_on(&self, subject: &InvoiceLineKey, rate_card: &RateCard) -> UsageQuantity {
        if !subject.bills_meter_in_region(self.meter, &self.region, rate_card) {
            return 0;
        }
        saturating_sum(
            self.daily_quantities[subject.first_day.index_in_month()..=subject.last_day.index_in_month()]
                .iter()
                .copied(),
        )
    }
}

fn billing_not_found_error(message: String) -> ApiError {
    ApiError::new(Reason::BillingNotFound, message)
}

/// Looks up an invoice or credit note by its case-insensitive number.
pub(crate) fn find_sealed_invoice(ledger: &Ledger, number: &str) -> Result<Arc<v1::Invoice>, ApiError> {
    let invoice = ledger.billing_history().invoice(&number.to_ascii_uppercase());
    invoice.ok_or_else(|| {
        billing_not_found_error(format!(
            "invoice {number:?} does not exist; run `meridian invoice list` to see the existing invoices"
        ))
    })
}

/// Converts a 1-based line number to an index into the invoice's lines.
pub(crate) fn line_number_to_index(invoice: &v1::Invoice, line: u32) -> Result<usize, ApiError> {
    let index = (line as usize).checked_sub(1).filter(|index| *index < invoice.lines.len());
    index.ok_or_else(|| {
        billing_not_found_error(format!(
            "line {line} does not exist: the invoice has {}",
            counted(invoice.lines.len(), "line")
        ))
    })
}

impl<'a> BillingAccount<'a> {
    fn from_history(ledger: &'a Ledger, history: &'a OrganisationHistory) -> Self {
        Self {
            ledger,
            organisation_id: history.newest_version().id,
            first_month: Month::of(organisation_created_at(history)),
            history,
            sealed_documents: OnceCell::new(),
            tenants: OnceCell::new(),
        }
    }

    pub(crate) fn new(ledger: &'a Ledger, id: u64) -> Result<Self, ApiError> {
        let history = ledger
            .billing_history()
            .organisation(id)
            .ok_or_else(|| Self::not_found_error(&format!("#{id}")))?;
        Ok(Self::from_history(ledger, history))
    }

    /// Iterates over all organisations, including deleted ones.
    pub(crate) fn all_accounts(ledger: &'a Ledger) -> impl Iterator<Item = Self> {
        ledger.billing_history().organisations().map(|history| Self::from_history(ledger, history))
    }

    /// Finds the account of the newest organisation called `name` that existed in `month`. If none existed then, uses
    /// the newest organisation with that name.
    pub(crate) fn by_name(ledger: &'a Ledger, name: &str, month: Month) -> Result<Self, ApiError> {
        let newest_account = Self::from_history(
            ledger,
            ledger
                .billing_history()
                .find_organisation_by_name(name)
                .ok_or_else(|| Self::not_found_error(name))?,
        );
        if newest_account.first_month <= month {
            return Ok(newest_account);
        }
        let same_name_histories =
            ledger.billing_history().organisations().filter(|history| history.newest_version().name == name);
        Ok(same_name_histories
            .map(|history| Self::from_history(ledger, history))
            .filter(|account| account.existed_in(month))
            .last()
            .unwrap_or(newest_account))
    }

    pub(crate) fn not_found_error(name: &str) -> ApiError {
        billing_not_found_error(format!(
            "organisation {name:?} does not exist; run `meridian organisation list` to see the existing \
             organisations"
        ))
    }

    pub(crate) fn latest_organisation_version(&self) -> &'a v1::Organisation {
        self.history.newest_version()
    }

    pub(crate) fn name(&self) -> &'a str {
        &self.latest_organisation_version().name
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.history.deleted_at().is_some()
    }

    /// Returns the earliest time at which the organisation can have usage.
    pub(crate) fn metered_since(&self) -> Timestamp {
        let metering_start_ms =
            self.ledger.billing_history().metering_config().map_or(0, |metering| metering.since_ms);
        Day::of(organisation_created_at(self.history)).start().max(Timestamp(metering_start_ms))
    }

    pub(crate) fn existed_in(&self, month: Month) -> bool {
        self.first_month <= month
            && self.history.deleted_at().is_none_or(|deleted_at| month <= Month::of(deleted_at))
    }

    /// Checks that the organisation can have an invoice for `month`.
    pub(crate) fn check_billable(&self, month: Month) -> Result<(), ApiError> {
        if !self.existed_in(month) {
            let (action, event_time) = self
                .history
                .deleted_at()
                .filter(|_| self.first_month <= month)
                .map_or(("created", organisation_created_at(self.history)), |deleted_at| {
                    ("deleted", deleted_at)
                });
            return Err(billing_not_found_error(format!(
                "organisation {} was {action} on {}, so it has no invoice for {month}",
                self.name(),
                Day::of(event_time)
            )));
        }
        let watermarks =
            self.ledger.billing_history().regions().map(|(region, _)| self.ledger.watermark(region));
        let latest_known_time = watermarks
            .chain(self.history.versions().last().map(|(changed_at, _)| *changed_at))
            .max()
            .unwrap_or_default();
        if month.start().0 > latest_known_time.0.saturating_add(MAX_DRAFT_LOOKAHEAD_MS) {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                format!("{month} is more than a year ahead; specify an earlier month"),
            ));
        }
        Ok(())
    }

    fn sealed_documents(&self) -> &SealedDocuments {
        self.sealed_documents.get_or_init(|| {
            let documents = self.ledger.billing_history().invoices_of(self.organisation_id);
            let invoices = documents
                .iter()
                .filter(|invoice| invoice.kind() == Kind::Invoice)
                .filter_map(|invoice| Some((parse_invoice_field(&invoice.month).ok()?, invoice.clone())))
                .collect();
            let credit_notes = documents.into_iter().filter(|note| note.kind() == Kind::CreditNote).collect();
            SealedDocuments { invoices, credit_notes }
        })
    }

    /// Iterates over the organisation's sealed invoices in month order.
    pub(crate) fn invoices(&self) -> impl DoubleEndedIterator<Item = &v1::Invoice> {
        self.sealed_documents().invoices.values().map(Arc::as_ref)
    }

    pub(crate) fn invoice(&self, month: Month) -> Option<&v1::Invoice> {
        self.sealed_documents().invoices.get(&month).map(Arc::as_ref)
    }

    pub(crate) fn last_billed_month(&self) -> Option<Month> {
        self.sealed_documents().invoices.keys().next_back().copied()
    }

    pub(crate) fn credit_notes(&self) -> impl Iterator<Item = &v1::Invoice> {
        self.sealed_documents().credit_notes.iter().map(Arc::as_ref)
    }

    /// Returns the name of the rate card for `month`, and whether the card was assigned to the organisation during that
    /// month. The chosen card is the last one in force during the month, or else the first one assigned after the
    /// month.
    pub(crate) fn rate_card_for_month(&self, month: Month) -> Option<(&'a str, bool)> {
        let versions = self.history.versions();
        let first_version = versions.iter().rposition(|(at, _)| *at <= month.start()).unwrap_or(0);
        let versions_end = versions.iter().rposition(|(at, _)| *at < month.end()).map_or(0, |last| last + 1);
        let card_of_version = |at: usize| {
            Some((versions[at].1.rate_card.as_str(), at < versions_end)).filter(|(card, _)| !card.is_empty())
        };
        (first_version..versions_end).rev().chain(versions_end..versions.len()).find_map(card_of_version)
    }

    /// Returns which charges apply in `month`. A month without an assigned rate card is charged for usage only, with no
    /// minimum.
    pub(crate) fn billing_terms(&self, month: Month) -> BillingTerms {
        match self.rate_card_for_month(month) {
            Some((_, true)) if self.invoice(month).is_some_and(|invoice| invoice.is_final) => {
                BillingTerms::FinalMonth
            }
            Some((_, true)) => BillingTerms::WithMinimumAndCommitments,
            _ => BillingTerms::UsageOnly,
        }
    }

    /// Returns the latest version of the month's rate card.
    pub(crate) fn latest_prices(&self, month: Month) -> Result<RateCardPrices<'a>, ApiError> {
        let Some((name, _)) = self.rate_card_for_month(month) else {
            let message = format!(
                "organisation {} has no rate card for {month}; assign a rate card to the organisation",
                self.name()
            );
            return Err(ApiError::new(Reason::BadRateCard, message));
        };
        load_prices(name, self.ledger.billing_history().latest_rate_card(name))
    }

    /// Returns the prices with which `month` was billed: the rate card version on that month's invoice or, if the month
    /// was skipped, on the next invoice with the same card. Returns the latest version if there is no such invoice.
    pub(crate) fn billed_prices(&self, month: Month) -> Result<RateCardPrices<'a>, ApiError> {
        match self.sealed_documents().invoices.range(month..).next() {
            Some((invoice_month, invoice))
                if *invoice_month == month
                    || self.rate_card_for_month(month).is_some_and(|(name, _)| name == invoice.rate_card) =>
            {
                load_prices(
                    &invoice.rate_card,
                    self.ledger
                        .billing_history()
                        .rate_card_version(&invoice.rate_card, invoice.rate_card_version),
                )
            }
            _ => self.latest_prices(month),
        }
    }

    pub(crate) fn rating_error(&self, prices: &RateCardPrices, error: &PricingError) -> ApiError {
        ApiError::new(
            Reason::BadRateCard,
            format!("rate card {} cannot price the usage of {}: {error}", prices.name, self.name()),
        )
    }

    /// Whether the tenant belonged to the organisation on `day`.
    pub(crate) fn owns_tenant_on(&self, tenant: TenantId, day: Day) -> bool {
        self.ledger.billing_history().billing_owner(tenant, day) == Some(self.organisation_id)
    }

    pub(crate) fn usage(&self, month: Month) -> Vec<TenantUsage> {
        self.history.tenants().iter().flat_map(|tenant| self.tenant_usage(*tenant, month)).collect()
    }

    pub(crate) fn tenant_usage(&self, tenant: TenantId, month: Month) -> impl Iterator<Item = TenantUsage> {
        let mut daily_usage_rows = self.ledger.daily_usage(tenant, month);
        for day in month.days() {
            if daily_usage_rows.iter().any(|row| row.daily_quantities[day.index_in_month()] > 0)
                && !self.owns_tenant_on(tenant, day)
            {
                daily_usage_rows.iter_mut().for_each(|row| row.daily_quantities[day.index_in_month()] = 0);
            }
        }
        daily_usage_rows.into_iter().filter(|row| row.daily_quantities != [0; 31]).map(move |row| {
            let region = self.ledger.billing_history().region_display_name(row.region);
            TenantUsage { tenant, meter: row.meter, region, month, daily_quantities: row.daily_quantities }
        })
    }

    /// Returns the name and labels that an invoice shows for a tenant, as of the last time that the tenant belonged to
    /// the organisation. A tenant that never belonged to the organisation gets only the organisation's labels.
    pub(crate) fn invoice_tenant(&self, id: TenantId) -> v1::InvoiceTenant {
        let tenants = self.tenants.get_or_init(|| {
            let mut tenants = BTreeMap::new();
            for (_, version) in self.history.versions().iter().rev() {
                if tenants.len() == self.history.tenants().len() {
                    break;
                }
                for tenant in &version.tenants {
                    tenants.entry(TenantId(tenant.id)).or_insert((version.as_ref(), tenant));
                }
            }
            tenants
        });
        let Some((organisation, tenant)) = tenants.get(&id) else {
            return v1::InvoiceTenant {
                id: id.0,
                labels: self.latest_organisation_version().labels.clone(),
                ..Default::default()
            };
        };
        let mut labels = organisation.labels.clone();
        labels.extend(tenant.labels.clone());
        labels.entry("project".to_owned()).or_insert_with(|| tenant.name.clone());
        v1::InvoiceTenant { id: id.0, name: tenant.name.clone(), labels, amount: String::new() }
    }

    pub(crate) fn label_keys(&self) -> impl Iterator<Item = &'a String> + use<'a> {
        let latest_version = self.latest_organisation_version();
        latest_version
            .labels
            .keys()
            .chain(latest_version.tenants.iter().flat_map(|tenant| tenant.labels.keys()))
    }
}

fn organisation_created_at(history: &OrganisationHistory) -> Timestamp {
    history.versions().first().map(|(at, _)| *at).unwrap_or_default()
}

fn load_prices<'a>(name: &str, version: Option<&'a RateCardVersion>) -> Result<RateCardPrices<'a>, ApiError> {
    let version = version.ok_or_else(|| {
        billing_not_found_error(format!(
            "rate card {name:?} was not found in stream system/usage, which stores the billing history"
        ))
    })?;
    match &version.parsed_card {
        Ok(card) => {
            Ok(RateCardPrices { name: &version.catalog_row.name, version: version.catalog_row.version, card })
        }
        Err(error) => {
            Err(ApiError::new(Reason::BadRateCard, format!("cannot read rate card {name}: {error}")))
        }
    }
}
