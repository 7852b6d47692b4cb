//! Parses a rate card file. Ambiguous input is rejected rather than guessed at.

use meridian_types::RegionName;
use toml::de::DeTable;

use crate::calendar::{Day, Month};
use crate::card::{Card, CardError, Period, Pledge, Prices};
use crate::currency::Currency;
use crate::exact::Fine;
use crate::meter::Meter;
use crate::money::Amount;
use crate::price::{Model, Price, Tier};
use crate::section::{Section, error_at};
use crate::unit::Unit;

/// The maximum size of a rate card file.
pub const MAX_CARD_BYTES: usize = 64 << 10;

/// The maximum length of a name that is printed on invoices.
const MAX_NAME: usize = 200;

impl Card {
    /// Parses a TOML rate card, as described in docs/billing/rate-cards.md.
    pub fn parse(text: &str) -> Result<Self, CardError> {
        if text.len() > MAX_CARD_BYTES {
            return Err(CardError::new(format!(
                "the rate card is {} bytes, but the limit is 64 KiB",
                text.len()
            )));
        }
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let table = DeTable::parse(text).map_err(|error| {
            let message = format!("invalid TOML: {}", error.message());
            error_at(text, error.span().map_or(0, |span| span.start), message)
        })?;
        let keys = ["currency", "issuer", "period", "commitment", "credit"];
        let card = Section::new(text, table.get_ref(), 0, "a rate card", &keys)?;
        let currency = card.need("currency", "\"USD\"")?;
        Ok(Self {
            currency,
            issuer: if card.has("issuer") { name(&card, "issuer")? } else { String::new() },
            periods: periods(&card)?,
            commitments: commitments(&card, currency)?,
            credits: credits(&card, currency)?,
        })
    }
}

fn name(section: &Section, key: &str) -> Result<String, CardError> {
    let name: String = section.need(key, "\"welcome\"")?;
    if name.trim().is_empty() || name.chars().count() > MAX_NAME || name.contains(char::is_control) {
        return Err(
            section.error(key, format!("`{key}` must be a single line of 1 to {MAX_NAME} characters"))
        );
    }
    Ok(name)
}

/// Parses `from` and `until`. Without `until`, the range ends on the last representable day.
fn days(section: &Section) -> Result<(Day, Day), CardError> {
    let from = section.need("from", "2026-01-01")?;
    match section.get("until")?.unwrap_or(Month::LAST.last_day()) {
        until if until < from => Err(section.error(
            "until",
            format!("`until` ({until}) is before `from` ({from}); correct one of the two dates"),
        )),
        until => Ok((from, until)),
    }
}

fn periods(card: &Section) -> Result<Vec<Period>, CardError> {
    let mut all = Vec::new();
    for section in card.list("period", "a period", &["from", "until", "minimum", "price"])? {
        let (from, until) = days(&section)?;
        let minimum = section.get("minimum")?.unwrap_or_default();
        all.push((Period { from, until, minimum, prices: prices(&section)? }, section));
    }
    if all.is_empty() {
        return Err(card.error(
            "period",
            "a rate card needs at least one period; add `[[period]]` and `from = 2026-01-01`",
        ));
    }
    all.sort_by_key(|(period, _)| period.from);
    for at in 1..all.len() {
        let (next, (before, section)) = (all[at].0.from, &mut all[at - 1]);
        let end = next.previous();
        let wrong = if before.from == next {
            format!("overlapping periods: two periods start on {next}; merge them, or correct a `from`")
        } else if !section.has("until") || before.until == end {
            before.until = end;
            continue;
        } else if before.until > end {
            format!("overlapping periods: the next period starts on {next}; set `until = {end}`, or omit it")
        } else {
            let first = before.until.next();
            format!(
                "gap between periods: no period covers {first} to {end}; set `until = {end}`, or add a \
                 period for these days"
            )
        };
        return Err(section.error("until", wrong));
    }
    Ok(all.into_iter().map(|(period, _)| period).collect())
}

fn prices(period: &Section) -> Result<[Prices; Meter::ALL.len()], CardError> {
    let mut all: [Prices; Meter::ALL.len()] = Default::default();
    let keys = ["meter", "region", "unit", "free", "model", "price", "size", "tiers"];
    for section in period.list("price", "a price", &keys)? {
        let meter: Meter = section.need("meter", "\"ingress\"")?;
        let region = section.get::<RegionName>("region")?.map(|region| region.to_string());
        let unit: String = section.need("unit", &format!("\"{}\"", Unit::usual(meter)))?;
        let unit = Unit::parse(meter, &unit).ok_or_else(|| {
            section.error(
                "unit",
                format!("invalid unit {unit:?} for {meter}: expected {}", Unit::choices(meter)),
            )
        })?;
        let price =
            Price { unit, free: section.get("free")?.unwrap_or_default(), model: model(&section, unit)? };
        if all[meter as usize].insert(region.clone(), price).is_some() {
            let place = region.map(|region| format!(" in {region}")).unwrap_or_default();
            let message =
                format!("duplicate price: the period has two prices for {meter}{place}; remove one");
            return Err(section.error("meter", message));
        }
    }
    Ok(all)
}

fn model(price: &Section, unit: Unit) -> Result<Model, CardError> {
    let name = price.get::<String>("model")?.unwrap_or_else(|| "flat".to_owned());
    let only = |keys: &[&str]| {
        let Some(key) =
            ["tiers", "size", "price"].into_iter().find(|key| price.has(key) && !keys.contains(key))
        else {
            return Ok(());
        };
        let remedy = match key {
            "tiers" => "set `model = \"graduated\"` or `model = \"volume\"`",
            "size" => "set `model = \"package\"`",
            _ => "set the price in each tier",
        };
        Err(price.error(key, format!("a {name} price cannot have `{key}`; {remedy}")))
    };
    match name.as_str() {
        "flat" => only(&["price"]).and_then(|()| price.need("price", "0.05")).map(Model::Flat),
        "graduated" => only(&["tiers"]).and_then(|()| tiers(price)).map(Model::Graduated),
        "volume" => only(&["tiers"]).and_then(|()| tiers(price)).map(Model::Volume),
        "package" => {
            only(&["price", "size"])?;
            let size: Fine = price.need("size", "100")?;
            if size.times(unit.size(Month::FIRST.next())) == 0 {
                return Err(
                    price.error("size", format!("a package of {size} {unit} is empty; increase `size`"))
                );
            }
            Ok(Model::Package { size, price: price.need("price", "5")? })
        }
        _ => Err(price
            .error("model", format!("unknown model {name:?}: expected flat, graduated, volume or package"))),
    }
}

fn tiers(price: &Section) -> Result<Vec<Tier>, CardError> {
    let sections = price.list("tiers", "a tier", &["up_to", "price", "flat", "from"])?;
    if sections.is_empty() {
        let example = "`tiers = [{ up_to = 100, price = 0.05 }, { price = 0.04 }]`";
        return Err(price.error("tiers", format!("this model requires tiers, such as {example}")));
    }
    let (mut all, mut start) = (Vec::new(), Fine::ZERO);
    for (number, tier) in (1..).zip(&sections) {
        if let Some(from) = tier.get::<Fine>("from")?.filter(|from| *from != start) {
            let wrong = if from > start { "gap between tiers" } else { "overlapping tiers" };
            let remedy = format!("set `from = {start}`, or omit it");
            return Err(tier.error(
                "from",
                format!("{wrong}: tier {number} starts at {from} instead of {start}; {remedy}"),
            ));
        }
        // Stripe writes the last tier's limit as `inf`.
        let endless = tier.get::<String>("up_to")?.is_some_and(|up_to| up_to == "inf");
        let up_to: Option<Fine> = if endless { None } else { tier.get("up_to")? };
        let wrong = match (up_to, number == sections.len()) {
            (Some(end), _) if end <= start => Some(format!(
                "overlapping tiers: tier {number} starts at {start} and ends at {end}; `up_to` must \
                 increase with each tier"
            )),
            (Some(end), true) => {
                Some(format!("missing tier: usage above {end} has no price; add a tier without `up_to`"))
            }
            (None, false) => Some(format!(
                "overlapping tiers: tier {number} has no upper limit but is not the last tier; set its `up_to`"
            )),
            _ => None,
        };
        if let Some(wrong) = wrong {
            return Err(tier.error("up_to", wrong));
        }
        let flat = tier.get("flat")?;
        let price =
            if flat.is_some() { tier.get("price")?.unwrap_or_default() } else { tier.need("price", "0.05")? };
        all.push(Tier { up_to, price, flat: flat.unwrap_or_default() });
        start = up_to.unwrap_or(start);
    }
    Ok(all)
}

fn pledges<'a>(
    card: &Section<'a>,
    key: &str,
    what: &'static str,
    currency: Currency,
) -> Result<Vec<(Pledge, Section<'a>)>, CardError> {
    let mut all: Vec<(Pledge, Section)> = Vec::new();
    for section in card.list(key, what, &["name", "amount", "from", "until"])? {
        let (name, (from, until)) = (name(&section, "name")?, days(&section)?);
        let amount = currency.read(&section.need::<String>("amount", "100")?);
        let amount = amount.map_err(|error| section.error("amount", format!("`amount`: {error}")))?;
        if amount <= Amount::ZERO {
            return Err(section.error("amount", format!("the `amount` of {what} must be greater than 0")));
        }
        if all.iter().any(|(other, _)| other.name == name) {
            return Err(
                section.error("name", format!("{what} named {name:?} already exists; choose another name"))
            );
        }
        all.push((Pledge { name, from, until, amount }, section));
    }
    Ok(all)
}

fn commitments(card: &Section, currency: Currency) -> Result<Vec<Pledge>, CardError> {
    let mut all = pledges(card, "commitment", "a commitment", currency)?;
    all.sort_by_key(|(one, _)| one.from);
    let mut before: Option<&Pledge> = None;
    for (one, section) in &all {
        section.need::<Day>("until", "2026-12-31")?;
        let edges = [
            ("from", one.from, one.from.month().first_day()),
            ("until", one.until, one.until.month().last_day()),
        ];
        if let Some((key, _, whole)) = edges.into_iter().find(|(_, day, whole)| day != whole) {
            return Err(
                section.error(key, format!("a commitment must cover whole months; set `{key} = {whole}`"))
            );
        }
        if let Some(other) = before.filter(|other| other.until >= one.from) {
            let (name, until) = (&other.name, other.until);
            let message = format!(
                "overlapping commitments: commitment {name:?} lasts until {until}; start this one after that date"
            );
            return Err(section.error("from", message));
        }
        before = Some(one);
    }
    Ok(all.into_iter().map(|(one, _)| one).collect())
}

fn credits(card: &Section, currency: Currency) -> Result<Vec<Pledge>, CardError> {
    let mut all: Vec<Pledge> =
        pledges(card, "credit", "a credit", currency)?.into_iter().map(|(one, _)| one).collect();
    all.sort_by(|a, b| (a.until, &a.name).cmp(&(b.until, &b.name)));
    Ok(all)
}
