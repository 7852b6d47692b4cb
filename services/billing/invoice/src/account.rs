//! A view of the ledger for one organisation: its months, rate cards, tenants, usage and invoices.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use meridian_ledger::{Books, CardVersion, OrganisationHistory};
use meridian_rating::{Card, Counted, Day, Meter, Month, RateError, Terms};
use meridian_types::{TenantId, Timestamp, counted};
use meridian_wire::v1::invoice::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::line::{Subject, field};

/// Limits how far ahead a draft may be, because all months before it are rated one by one.
const AHEAD_MS: u64 = 400 * 86_400_000;

pub(crate) struct Account<'a> {
    pub(crate) books: &'a Books,
    pub(crate) id: u64,
    /// The month in which the organisation was created.
    pub(crate) first: Month,
    history: &'a OrganisationHistory,
    invoices: BTreeMap<Month, &'a v1::Invoice>,
    /// Each tenant, with the latest version of the organisation that includes it.
    tenants: OnceCell<BTreeMap<TenantId, (&'a v1::Organisation, &'a v1::OrganisationTenant)>>,
}

/// One version of a rate card.
pub(crate) struct Prices<'a> {
    pub(crate) name: &'a str,
    pub(crate) version: u64,
    pub(crate) card: &'a Card,
}

/// A tenant's usage of one meter in one region, on the days of a month on which it belonged to the organisation.
pub(crate) struct Used {
    pub(crate) tenant: TenantId,
    pub(crate) meter: Meter,
    pub(crate) region: String,
    pub(crate) month: Month,
    pub(crate) by_day: [Counted; 31],
}

pub(crate) fn sum(all: impl IntoIterator<Item = Counted>) -> Counted {
    all.into_iter().fold(0, Counted::saturating_add)
}

impl Used {
    /// Iterates over the days that have usage.
    pub(crate) fn days(&self) -> impl Iterator<Item = (Day, Counted)> {
        self.month.days().zip(self.by_day).filter(|(_, counted)| *counted > 0)
    }

    pub(crate) fn total(&self) -> Counted {
        sum(self.by_day)
    }

    /// Returns the part of this usage that is billed on a line of the same month.
    pub(crate) fn within(&self, subject: &Subject, card: &Card) -> Counted {
        if !subject.takes(self.meter, &self.region, card) {
            return 0;
        }
        sum(self.by_day[subject.first.index()..=subject.last.index()].iter().copied())
    }
}

fn not_found(message: String) -> ApiError {
    ApiError::new(Reason::BillingNotFound, message)
}

/// Looks up an invoice or credit note by its case-insensitive number.
pub(crate) fn sealed<'a>(books: &'a Books, number: &str) -> Result<&'a v1::Invoice, ApiError> {
    let found = books.facts().invoice(&number.to_ascii_uppercase()).map(AsRef::as_ref);
    found.ok_or_else(|| {
        not_found(format!(
            "invoice {number:?} does not exist; run `meridian invoice list` to see the existing invoices"
        ))
    })
}

/// Converts a 1-based line number to an index into the invoice's lines.
pub(crate) fn line_index(invoice: &v1::Invoice, line: u32) -> Result<usize, ApiError> {
    let index = (line as usize).checked_sub(1).filter(|index| *index < invoice.lines.len());
    index.ok_or_else(|| {
        not_found(format!(
            "line {line} does not exist: the invoice has {}",
            counted(invoice.lines.len(), "line")
        ))
    })
}

impl<'a> Account<'a> {
    fn of(books: &'a Books, history: &'a OrganisationHistory) -> Self {
        let id = history.newest().id;
        let own = books.facts().invoices_of(id).iter().filter(|invoice| invoice.kind() == Kind::Invoice);
        let invoices: BTreeMap<Month, _> =
            own.filter_map(|one| Some((field(&one.month).ok()?, one.as_ref()))).collect();
        Self { books, id, first: Month::of(made(history)), history, invoices, tenants: OnceCell::new() }
    }

    pub(crate) fn new(books: &'a Books, id: u64) -> Result<Self, ApiError> {
        let history = books.facts().organisation(id).ok_or_else(|| Self::unknown(&format!("#{id}")))?;
        Ok(Self::of(books, history))
    }

    /// Iterates over all organisations, including deleted ones.
    pub(crate) fn all(books: &'a Books) -> impl Iterator<Item = Self> {
        books.facts().organisations().map(|history| Self::of(books, history))
    }

    /// Finds the newest organisation of this name that existed in `month`, or else the newest of this name.
    pub(crate) fn named(books: &'a Books, name: &str, month: Month) -> Result<Self, ApiError> {
        let newest =
            Self::of(books, books.facts().organisation_named(name).ok_or_else(|| Self::unknown(name))?);
        if newest.first <= month {
            return Ok(newest);
        }
        let namesakes = books.facts().organisations().filter(|history| history.newest().name == name);
        Ok(namesakes
            .map(|history| Self::of(books, history))
            .filter(|one| one.was_there(month))
            .last()
            .unwrap_or(newest))
    }

    pub(crate) fn unknown(name: &str) -> ApiError {
        not_found(format!(
            "organisation {name:?} does not exist; run `meridian organisation list` to see the existing \
             organisations"
        ))
    }

    pub(crate) fn newest(&self) -> &'a v1::Organisation {
        self.history.newest()
    }

    pub(crate) fn name(&self) -> &'a str {
        &self.newest().name
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.history.deleted_at().is_some()
    }

    /// Returns the earliest time at which the organisation can have usage.
    pub(crate) fn since(&self) -> Timestamp {
        let metered = self.books.facts().metering().map_or(0, |metering| metering.since_ms);
        Day::of(made(self.history)).start().max(Timestamp(metered))
    }

    pub(crate) fn was_there(&self, month: Month) -> bool {
        self.first <= month && self.history.deleted_at().is_none_or(|at| month <= Month::of(at))
    }

    /// Checks that the organisation can have an invoice for `month`.
    pub(crate) fn check_has(&self, month: Month) -> Result<(), ApiError> {
        if !self.was_there(month) {
            let (what, at) = self
                .history
                .deleted_at()
                .filter(|_| self.first <= month)
                .map_or(("created", made(self.history)), |at| ("deleted", at));
            return Err(not_found(format!(
                "organisation {} was {what} on {}, and has no invoice for {month}",
                self.name(),
                Day::of(at)
            )));
        }
        let watermarks = self.books.facts().regions().map(|(region, _)| self.books.watermark(region));
        let known =
            watermarks.chain(self.history.versions().last().map(|(at, _)| *at)).max().unwrap_or_default();
        if month.start().0 > known.0.saturating_add(AHEAD_MS) {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                format!("{month} is more than a year ahead; specify an earlier month"),
            ));
        }
        Ok(())
    }

    /// Iterates over the organisation's sealed invoices in month order.
    pub(crate) fn invoices(&self) -> impl DoubleEndedIterator<Item = &'a v1::Invoice> {
        self.invoices.values().copied()
    }

    pub(crate) fn invoice(&self, month: Month) -> Option<&'a v1::Invoice> {
        self.invoices.get(&month).copied()
    }

    pub(crate) fn last_billed(&self) -> Option<Month> {
        self.invoices.keys().next_back().copied()
    }

    pub(crate) fn credit_notes(&self) -> impl Iterator<Item = &'a v1::Invoice> + use<'a> {
        self.books
            .facts()
            .invoices_of(self.id)
            .iter()
            .map(AsRef::as_ref)
            .filter(|one| one.kind() == Kind::CreditNote)
    }

    /// Returns the name of the last rate card assigned in `month`, or else of the first assigned later. The flag is
    /// true in the first case.
    pub(crate) fn card_name(&self, month: Month) -> Option<(&'a str, bool)> {
        let versions = self.history.versions();
        let from = versions.iter().rposition(|(at, _)| *at <= month.start()).unwrap_or(0);
        let end = versions.iter().rposition(|(at, _)| *at < month.end()).map_or(0, |last| last + 1);
        let name = |at: usize| {
            Some((versions[at].1.rate_card.as_str(), at < end)).filter(|(name, _)| !name.is_empty())
        };
        (from..end).rev().chain(end..versions.len()).find_map(name)
    }

    /// Returns the terms that apply in `month`. No minimum is owed for a month without a rate card.
    pub(crate) fn terms(&self, month: Month) -> Terms {
        match self.card_name(month) {
            Some((_, true)) if self.invoice(month).is_some_and(|invoice| invoice.is_final) => Terms::Final,
            Some((_, true)) => Terms::All,
            _ => Terms::UsageOnly,
        }
    }

    /// Returns the latest version of the month's rate card.
    pub(crate) fn prices(&self, month: Month) -> Result<Prices<'a>, ApiError> {
        let Some((name, _)) = self.card_name(month) else {
            let message = format!(
                "organisation {} has no rate card for {month}; assign a rate card to the organisation",
                self.name()
            );
            return Err(ApiError::new(Reason::BadRateCard, message));
        };
        read(name, self.books.facts().card(name))
    }

    /// Returns the rate card version that billed `month`, or that billed the next month if `month` was skipped. For an
    /// open month, returns the latest version.
    pub(crate) fn billed_prices(&self, month: Month) -> Result<Prices<'a>, ApiError> {
        match self.invoices.range(month..).next() {
            Some((of, one))
                if *of == month || self.card_name(month).is_some_and(|(name, _)| name == one.rate_card) =>
            {
                read(&one.rate_card, self.books.facts().card_version(&one.rate_card, one.rate_card_version))
            }
            _ => self.prices(month),
        }
    }

    pub(crate) fn unrated(&self, prices: &Prices, error: &RateError) -> ApiError {
        ApiError::new(
            Reason::BadRateCard,
            format!("rate card {} cannot price the usage of {}: {error}", prices.name, self.name()),
        )
    }

    /// Whether the tenant belonged to the organisation on `day`.
    pub(crate) fn has(&self, tenant: TenantId, day: Day) -> bool {
        self.books.facts().owner(tenant, day) == Some(self.id)
    }

    pub(crate) fn used(&self, month: Month) -> Vec<Used> {
        self.history.tenants().iter().flat_map(|tenant| self.used_by(*tenant, month)).collect()
    }

    pub(crate) fn used_by(&self, tenant: TenantId, month: Month) -> impl Iterator<Item = Used> {
        let mut rows = self.books.days(tenant, month);
        for day in month.days() {
            if rows.iter().any(|row| row.days[day.index()] > 0) && !self.has(tenant, day) {
                rows.iter_mut().for_each(|row| row.days[day.index()] = 0);
            }
        }
        rows.into_iter().filter(|row| row.days != [0; 31]).map(move |row| {
            let region = self.books.facts().region_label(row.region);
            Used { tenant, meter: row.meter, region, month, by_day: row.days }
        })
    }

    /// Returns a tenant's current name and labels, or those from when it left. The organisation's own share gets the
    /// organisation's labels.
    pub(crate) fn describe(&self, id: TenantId) -> v1::InvoiceTenant {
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
                labels: self.newest().labels.clone(),
                ..Default::default()
            };
        };
        let mut labels = organisation.labels.clone();
        labels.extend(tenant.labels.clone());
        labels.entry("project".to_owned()).or_insert_with(|| tenant.name.clone());
        v1::InvoiceTenant { id: id.0, name: tenant.name.clone(), labels, amount: String::new() }
    }

    pub(crate) fn label_keys(&self) -> impl Iterator<Item = &'a String> + use<'a> {
        let newest = self.newest();
        newest.labels.keys().chain(newest.tenants.iter().flat_map(|tenant| tenant.labels.keys()))
    }
}

fn made(history: &OrganisationHistory) -> Timestamp {
    history.versions().first().map(|(at, _)| *at).unwrap_or_default()
}

fn read<'a>(name: &str, version: Option<&'a CardVersion>) -> Result<Prices<'a>, ApiError> {
    let version =
        version.ok_or_else(|| not_found(format!("rate card {name:?} was not found in system/usage")))?;
    match &version.card {
        Ok(card) => Ok(Prices { name: &version.row.name, version: version.row.version, card }),
        Err(error) => {
            Err(ApiError::new(Reason::BadRateCard, format!("cannot read rate card {name}: {error}")))
        }
    }
}
