//! Rate card RPCs. Cards are parsed and validated here, because the catalog treats them as opaque text.

use std::collections::BTreeSet;
use std::fmt::Display;

use meridian_metadata::catalog::{BillingChange, Catalog, FeatureLevel, RateCardRow, check_name};
use meridian_rating::{Meter, RateCard};
use meridian_types::listed;
use meridian_wire::{ApiError, Reason, v1};

use super::proposals::{retry_on_conflict, retryable_error};
use super::requests::{invalid_argument, paginate, parse_month};
use super::visibility::CallerBillingView;
use crate::billing::state::BillingManager;
use crate::billing::visibility::billing_view;

const MAX_RATE_CARDS_PER_PAGE: u32 = 50;

fn rate_card_error(reason: Reason, name: &str, error: impl Display) -> ApiError {
    ApiError::new(reason, format!("rate card {name:?}: {error}"))
}

/// Rejects a card that would change the prices of an already sealed month.
fn check_sealed_prices_unchanged(existing_row: &RateCardRow, new_card: &RateCard) -> Result<(), ApiError> {
    if existing_row.last_invoiced_month.is_empty() {
        return Ok(());
    }
    let name = &existing_row.card.name;
    let old_card = RateCard::parse(&existing_row.card.text)
        .map_err(|error| rate_card_error(Reason::Internal, name, error))?;
    let last_invoiced_month = parse_month(&existing_row.last_invoiced_month)?;
    old_card
        .check_billed_prices_unchanged(new_card, last_invoiced_month)
        .map_err(|error| rate_card_error(Reason::MonthSealed, name, error))
}

/// Rejects a price for an unknown region, because a misspelt name would leave the intended region free of charge.
/// Removed regions count as known. So do the regions in the card's current version, because that version may have been
/// restored from a backup.
fn reject_unknown_regions(name: &str, prices: &RateCard, catalog: &Catalog) -> Result<(), ApiError> {
    let regions: Vec<String> = catalog.regions().map(|row| row.name.to_string()).collect();
    let current_card = catalog.billing().rate_card(name).and_then(|row| RateCard::parse(&row.card.text).ok());
    let priced_regions = current_card.as_ref().map(RateCard::regions).unwrap_or_default();
    let is_known =
        |region: &str| priced_regions.contains(region) || regions.iter().any(|known| known == region);
    let Some(unknown_region) = prices.regions().into_iter().find(|region| !is_known(region)) else {
        return Ok(());
    };
    let error = format!(
        "the card has a price for region {unknown_region}, which does not exist in this cluster; use one of {}",
        listed(&regions)
    );
    Err(rate_card_error(Reason::BadRateCard, name, error))
}

impl BillingManager {
    pub(super) async fn put_rate_card(
        &self,
        request: v1::PutRateCardRequest,
    ) -> Result<v1::PutRateCardResponse, ApiError> {
        let v1::PutRateCardRequest { name, text, dry_run, allow_unknown_regions } = request;
        self.check_serves_reads()?;
        check_name("a rate card", &name)?;
        let parsed_card =
            RateCard::parse(&text).map_err(|error| rate_card_error(Reason::BadRateCard, &name, error))?;
        // Nodes of earlier releases cannot parse this price.
        if parsed_card.has_price_for(Meter::TieredStorage) {
            self.gateway().require_feature_level(FeatureLevel::V0_4).await?;
        }
        if !allow_unknown_regions {
            reject_unknown_regions(&name, &parsed_card, &self.catalog().state())?;
        }
        let card =
            v1::RateCard { name, text, currency: parsed_card.currency().to_string(), ..Default::default() };
        retry_on_conflict(|| self.try_put_rate_card(&card, &parsed_card, dry_run)).await
    }

    async fn try_put_rate_card(
        &self,
        card: &v1::RateCard,
        prices: &RateCard,
        dry_run: bool,
    ) -> Result<v1::PutRateCardResponse, ApiError> {
        let state = self.catalog().state();
        let billing = state.billing();
        let existing_row = billing.rate_card(&card.name);
        billing.check_rate_card(card)?;
        existing_row.map_or(Ok(()), |existing_row| check_sealed_prices_unchanged(existing_row, prices))?;
        if dry_run {
            let identical_row = existing_row.filter(|existing_row| existing_row.card.text == card.text);
            let build_next_version =
                || v1::RateCard { version: billing.next_rate_card_version(&card.name), ..card.clone() };
            let rate_card = Some(
                identical_row
                    .map_or_else(build_next_version, |existing_row| v1::RateCard::clone(&existing_row.card)),
            );
            return Ok(v1::PutRateCardResponse { rate_card, changed: identical_row.is_none() });
        }
        let change = BillingChange::PutRateCard(card.clone());
        let changed = self
            .commit_billing_change(change, Some(billing.invoicing_terms_version()))
            .await?
            .has_changed_catalog;
        let state = self.catalog().state();
        let row = state.billing().rate_card(&card.name);
        let row = row.ok_or_else(|| {
            retryable_error(&format!("rate card {} was deleted by a concurrent request", card.name))
        })?;
        Ok(v1::PutRateCardResponse { rate_card: Some(v1::RateCard::clone(&row.card)), changed })
    }

    pub(super) async fn list_rate_cards(
        &self,
        request: v1::ListRateCardsRequest,
    ) -> Result<v1::ListRateCardsResponse, ApiError> {
        let v1::ListRateCardsRequest { page_size, page_token, name, version } = request;
        if version > 0 && name.is_empty() {
            return Err(invalid_argument(
                "invalid request: `version` requires `name`; specify the name of the rate card",
            ));
        }
        let view = billing_view(self)?;
        let billing = view.catalog.billing();
        if version > 0 && billing.rate_card(&name).is_none_or(|row| row.card.version != version) {
            return self.find_past_rate_card_version(view, name, version).await;
        }
        let visible_cards: BTreeSet<&str> =
            view.visible_organisations("", "").map(|row| &*row.organisation.rate_card).collect();
        let rows = billing.rate_cards_starting_at(page_token.as_str().max(&name)).map(|row| &row.card);
        let rows = rows.take_while(|card| name.is_empty() || card.name == name);
        let rows = rows.filter(|card| view.is_unrestricted() || visible_cards.contains(card.name.as_str()));
        let rows = rows.map(|card| v1::RateCard::clone(card));
        let (rate_cards, next_page_token) =
            paginate(rows, (page_size, MAX_RATE_CARDS_PER_PAGE), |card| card.name.clone());
        Ok(v1::ListRateCardsResponse { rate_cards, next_page_token })
    }

    /// Looks up an old rate card version, which only the ledger has. Organisation owners see only the versions on their
    /// invoices, because other versions may have been written for another customer.
    async fn find_past_rate_card_version(
        &self,
        view: CallerBillingView,
        name: String,
        version: u64,
    ) -> Result<v1::ListRateCardsResponse, ApiError> {
        if view.catalog.billing().metering_settings().is_none() {
            return Ok(v1::ListRateCardsResponse::default());
        }
        let rate_card_lookup = self.metering_service().with_fresh_ledger(move |ledger| {
            let invoices = ledger.billing_history().invoices().iter();
            let is_visible = view.is_unrestricted()
                || invoices
                    .filter(|stored| view.can_view_organisation(stored.organisation_id))
                    .map(|stored| stored.load())
                    .any(|invoice| invoice.rate_card == name && invoice.rate_card_version == version);
            ledger
                .billing_history()
                .rate_card_version(&name, version)
                .filter(|_| is_visible)
                .map(|card| card.catalog_row.clone())
        });
        Ok(v1::ListRateCardsResponse {
            rate_cards: rate_card_lookup.await?.into_iter().collect(),
            ..Default::default()
        })
    }

    pub(super) async fn delete_rate_card(
        &self,
        request: v1::DeleteRateCardRequest,
    ) -> Result<v1::DeleteRateCardResponse, ApiError> {
        Ok(v1::DeleteRateCardResponse {
            deleted: self.commit_billing_delete(BillingChange::DeleteRateCard(request.name)).await?,
        })
    }
}
