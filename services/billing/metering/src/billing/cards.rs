//! Rate card RPCs. Cards are parsed and validated here, because the catalog treats them as opaque text.

use std::collections::BTreeSet;
use std::fmt::Display;

use meridian_metadata::catalog::{BillingChange, CardRow, check_name};
use meridian_rating::Card;
use meridian_types::listed;
use meridian_wire::{ApiError, Reason, v1};

use super::proposing::{again, until_not_overtaken};
use super::requests::{invalid, page, read_month};
use super::sight::Sight;
use crate::billing::sight::sight;
use crate::billing::state::Billing;

const PAGE: u32 = 50;

fn refused(reason: Reason, name: &str, error: impl Display) -> ApiError {
    ApiError::new(reason, format!("rate card {name}: {error}"))
}

/// Rejects a card that would change the prices of an already sealed month.
fn check_sealed(known: &CardRow, new: &Card) -> Result<(), ApiError> {
    if known.sealed_through.is_empty() {
        return Ok(());
    }
    let name = &known.card.name;
    let old = Card::parse(&known.card.text).map_err(|error| refused(Reason::Internal, name, error))?;
    let billed = read_month(&known.sealed_through)?;
    old.same_through(new, billed).map_err(|error| refused(Reason::MonthSealed, name, error))
}

/// Rejects a price for an unknown region, because a misspelt name would leave the intended region free of charge.
fn check_regions(name: &str, prices: &Card, there: &[String]) -> Result<(), ApiError> {
    let Some(unknown) = prices.regions().into_iter().find(|region| there.iter().all(|one| one != region))
    else {
        return Ok(());
    };
    let error = format!(
        "the card has a price for region {unknown}, which does not exist in this cluster; use one of {}",
        listed(there)
    );
    Err(refused(Reason::BadRateCard, name, error))
}

impl Billing {
    pub(super) async fn put_rate_card(
        &self,
        request: v1::PutRateCardRequest,
    ) -> Result<v1::PutRateCardResponse, ApiError> {
        let v1::PutRateCardRequest { name, text, dry_run } = request;
        self.check_readable()?;
        check_name("a rate card", &name)?;
        let prices = Card::parse(&text).map_err(|error| refused(Reason::BadRateCard, &name, error))?;
        let regions: Vec<String> = self.catalog().state().regions().map(|row| row.name.to_string()).collect();
        check_regions(&name, &prices, &regions)?;
        let card = v1::RateCard { name, text, currency: prices.currency().to_string(), ..Default::default() };
        until_not_overtaken(|| self.try_card(&card, &prices, dry_run)).await
    }

    async fn try_card(
        &self,
        card: &v1::RateCard,
        prices: &Card,
        dry_run: bool,
    ) -> Result<v1::PutRateCardResponse, ApiError> {
        let state = self.catalog().state();
        let billing = state.billing();
        let known = billing.card(&card.name);
        billing.check_card(card)?;
        known.map_or(Ok(()), |known| check_sealed(known, prices))?;
        if dry_run {
            let same = known.filter(|known| known.card.text == card.text);
            let next = || v1::RateCard { version: billing.next_card_version(&card.name), ..card.clone() };
            let rate_card = Some(same.map_or_else(next, |known| v1::RateCard::clone(&known.card)));
            return Ok(v1::PutRateCardResponse { rate_card, changed: same.is_none() });
        }
        let change = BillingChange::PutRateCard(card.clone());
        let changed = self.change_billing(change, Some(billing.terms_version())).await?.changed;
        let state = self.catalog().state();
        let row = state.billing().card(&card.name);
        let row = row
            .ok_or_else(|| again(&format!("rate card {} was deleted by a concurrent request", card.name)))?;
        Ok(v1::PutRateCardResponse { rate_card: Some(v1::RateCard::clone(&row.card)), changed })
    }

    pub(super) async fn list_rate_cards(
        &self,
        request: v1::ListRateCardsRequest,
    ) -> Result<v1::ListRateCardsResponse, ApiError> {
        let v1::ListRateCardsRequest { page_size, page_token, name, version } = request;
        if version > 0 && name.is_empty() {
            return Err(invalid(
                "invalid request: `version` requires `name`; specify the name of the rate card",
            ));
        }
        let sight = sight(self)?;
        let billing = sight.state.billing();
        if version > 0 && billing.card(&name).is_none_or(|row| row.card.version != version) {
            return self.past_card(sight, name, version).await;
        }
        let own: BTreeSet<&str> =
            sight.organisations("", "").map(|row| &*row.organisation.rate_card).collect();
        let rows = billing.cards_from(page_token.as_str().max(&name)).map(|row| &row.card);
        let rows = rows.take_while(|card| name.is_empty() || card.name == name);
        let rows = rows.filter(|card| sight.is_of_all() || own.contains(card.name.as_str()));
        let rows = rows.map(|card| v1::RateCard::clone(card));
        let (rate_cards, next_page_token) = page(rows, (page_size, PAGE), |card| card.name.clone());
        Ok(v1::ListRateCardsResponse { rate_cards, next_page_token })
    }

    /// Looks up an old card version, which only the ledger has. Owners see only the versions on their invoices, as
    /// others may have been written for another customer.
    async fn past_card(
        &self,
        sight: Sight,
        name: String,
        version: u64,
    ) -> Result<v1::ListRateCardsResponse, ApiError> {
        if sight.state.billing().metering().is_none() {
            return Ok(v1::ListRateCardsResponse::default());
        }
        let found = self.meter().with_books(move |books| {
            let names_it = |invoice: &v1::Invoice| {
                sight.owns(invoice.organisation_id)
                    && invoice.rate_card == name
                    && invoice.rate_card_version == version
            };
            let sees = sight.is_of_all() || books.facts().invoices().iter().map(AsRef::as_ref).any(names_it);
            books.facts().card_version(&name, version).filter(|_| sees).map(|card| card.row.clone())
        });
        Ok(v1::ListRateCardsResponse { rate_cards: found.await?.into_iter().collect(), ..Default::default() })
    }

    pub(super) async fn delete_rate_card(
        &self,
        request: v1::DeleteRateCardRequest,
    ) -> Result<v1::DeleteRateCardResponse, ApiError> {
        Ok(v1::DeleteRateCardResponse {
            deleted: self.drop_billing(BillingChange::DeleteRateCard(request.name)).await?,
        })
    }
}
