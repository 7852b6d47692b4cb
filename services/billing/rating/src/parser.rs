//! Parses a rate card file. Ambiguous input is rejected rather than guessed at.

use meridian_types::RegionName;
use toml::de::DeTable;

use crate::calendar::{Day, Month};
use crate::card::{CommitmentOrCredit, PricesByRegion, PricingPeriod, RateCard, RateCardError};
use crate::currency::Currency;
use crate::exact::FixedPoint;
use crate::meter::Meter;
use crate::money::Amount;
use crate::price::{Price, PriceTier, PricingModel};
use crate::section::{TomlSection, rate_card_error_at};
use crate::unit::PricingUnit;

/// The maximum size of a rate card file.
pub const MAX_RATE_CARD_BYTES: usize = 64 << 10;

/// The maximum length of a name that is printed on invoices.
const MAX_NAME_CHARS: usize = 200;

impl RateCard {
    /// Parses a TOML rate card, as described in docs/billing/rate-cards.md.
    pub fn parse(text: &str) -> Result<Self, RateCardError> {
        if text.len() > MAX_RATE_CARD_BYTES {
            return Err(RateCardError::new(format!(
                "the rate card is {} bytes, but the limit is 64 KiB",
                text.len()
            )));
        }
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let table = DeTable::parse(text).map_err(|error| {
            let message = format!("invalid TOML: {}", error.message());
            rate_card_error_at(text, error.span().map_or(0, |span| span.start), message)
        })?;
        let allowed_keys = ["currency", "issuer", "period", "commitment", "credit"];
        let card = TomlSection::new(text, table.get_ref(), 0, "a rate card", &allowed_keys)?;
        let currency = card.parse_required("currency", "\"USD\"")?;
        Ok(Self {
            currency,
            issuer: if card.has("issuer") { parse_name(&card, "issuer")? } else { String::new() },
            periods: parse_pricing_periods(&card)?,
            commitments: parse_commitments(&card, currency)?,
            credits: parse_credits(&card, currency)?,
        })
    }
}

fn parse_name(section: &TomlSection, key: &str) -> Result<String, RateCardError> {
    let name: String = section.parse_required(key, "\"welcome\"")?;
    if name.trim().is_empty() || name.chars().count() > MAX_NAME_CHARS || name.contains(char::is_control) {
        return Err(
            section.error(key, format!("`{key}` must be a single line of 1 to {MAX_NAME_CHARS} characters"))
        );
    }
    Ok(name)
}

/// Parses `from` and `until`. Without `until`, the range ends on the last representable day.
fn parse_date_range(section: &TomlSection) -> Result<(Day, Day), RateCardError> {
    let from = section.parse_required("from", "2026-01-01")?;
    match section.get("until")?.unwrap_or(Month::LAST.last_day()) {
        until if until < from => Err(section.error(
            "until",
            format!("`until` ({until}) is before `from` ({from}); correct one of the two dates"),
        )),
        until => Ok((from, until)),
    }
}

fn parse_pricing_periods(card: &TomlSection) -> Result<Vec<PricingPeriod>, RateCardError> {
    let mut periods = Vec::new();
    for section in card.child_sections("period", "a period", &["from", "until", "minimum", "price"])? {
        let (first_day, last_day) = parse_date_range(&section)?;
        let monthly_minimum = section.get("minimum")?.unwrap_or_default();
        periods.push((
            PricingPeriod { first_day, last_day, monthly_minimum, prices: parse_prices(&section)? },
            section,
        ));
    }
    if periods.is_empty() {
        return Err(card.error(
            "period",
            "a rate card needs at least one period; add `[[period]]` and `from = 2026-01-01`",
        ));
    }
    periods.sort_by_key(|(period, _)| period.first_day);
    for index in 1..periods.len() {
        let (next_start, (previous_entry, section)) = (periods[index].0.first_day, &mut periods[index - 1]);
        let expected_end = next_start.previous();
        let problem = if previous_entry.first_day == next_start {
            format!(
                "overlapping periods: two periods start on {next_start}; merge them, or change the `from` date of one"
            )
        } else if !section.has("until") || previous_entry.last_day == expected_end {
            previous_entry.last_day = expected_end;
            continue;
        } else if previous_entry.last_day > expected_end {
            format!(
                "overlapping periods: the next period starts on {next_start}; set `until = {expected_end}`, or omit it"
            )
        } else {
            let first_uncovered_day = previous_entry.last_day.next();
            format!(
                "gap between periods: no period covers {first_uncovered_day} to {expected_end}; set `until = {expected_end}`, or add a \
                 period for these days"
            )
        };
        return Err(section.error("until", problem));
    }
    Ok(periods.into_iter().map(|(period, _)| period).collect())
}

fn parse_prices(period: &TomlSection) -> Result<[PricesByRegion; Meter::ALL.len()], RateCardError> {
    let mut prices: [PricesByRegion; Meter::ALL.len()] = Default::default();
    let allowed_keys = ["meter", "region", "unit", "free", "model", "price", "size", "tiers"];
    for section in period.child_sections("price", "a price", &allowed_keys)? {
        let meter: Meter = section.parse_required("meter", "\"ingress\"")?;
        let region = section.get::<RegionName>("region")?.map(|region| region.to_string());
        let unit: String =
            section.parse_required("unit", &format!("\"{}\"", PricingUnit::default_for(meter)))?;
        let unit = PricingUnit::parse(meter, &unit).ok_or_else(|| {
            section.error(
                "unit",
                format!(
                    "invalid unit {unit:?} for {meter}: expected {}",
                    PricingUnit::valid_units_text(meter)
                ),
            )
        })?;
        let price = Price {
            unit,
            free_units: section.get("free")?.unwrap_or_default(),
            model: parse_pricing_model(&section, unit)?,
        };
        if prices[meter as usize].insert(region.clone(), price).is_some() {
            let region_suffix = region.map(|region| format!(" in {region}")).unwrap_or_default();
            let message =
                format!("duplicate price: the period has two prices for {meter}{region_suffix}; remove one");
            return Err(section.error("meter", message));
        }
    }
    Ok(prices)
}

fn parse_pricing_model(price: &TomlSection, unit: PricingUnit) -> Result<PricingModel, RateCardError> {
    let name = price.get::<String>("model")?.unwrap_or_else(|| "flat".to_owned());
    let check_allowed_keys = |allowed_keys: &[&str]| {
        let Some(key) =
            ["tiers", "size", "price"].into_iter().find(|key| price.has(key) && !allowed_keys.contains(key))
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
        "flat" => check_allowed_keys(&["price"])
            .and_then(|()| price.parse_required("price", "0.05"))
            .map(PricingModel::Flat),
        "graduated" => {
            check_allowed_keys(&["tiers"]).and_then(|()| parse_tiers(price)).map(PricingModel::Graduated)
        }
        "volume" => {
            check_allowed_keys(&["tiers"]).and_then(|()| parse_tiers(price)).map(PricingModel::Volume)
        }
        "package" => {
            check_allowed_keys(&["price", "size"])?;
            let package_size: FixedPoint = price.parse_required("size", "100")?;
            if package_size.mul_floor(unit.size_in_base_units(Month::FIRST.next())) == 0 {
                return Err(price.error(
                    "size",
                    format!("a package size of {package_size} {unit} is too small; increase `size`"),
                ));
            }
            Ok(PricingModel::Package {
                units_per_package: package_size,
                price: price.parse_required("price", "5")?,
            })
        }
        _ => Err(price
            .error("model", format!("unknown model {name:?}: expected flat, graduated, volume or package"))),
    }
}

fn parse_tiers(section: &TomlSection) -> Result<Vec<PriceTier>, RateCardError> {
    let sections = section.child_sections("tiers", "a tier", &["up_to", "price", "flat", "from"])?;
    if sections.is_empty() {
        let example = "`tiers = [{ up_to = 100, price = 0.05 }, { price = 0.04 }]`";
        return Err(section.error("tiers", format!("this model requires tiers, such as {example}")));
    }
    let (mut tiers, mut tier_start) = (Vec::new(), FixedPoint::ZERO);
    for (number, tier) in (1..).zip(&sections) {
        if let Some(from) = tier.get::<FixedPoint>("from")?.filter(|from| *from != tier_start) {
            let problem = if from > tier_start { "gap between tiers" } else { "overlapping tiers" };
            let remedy = format!("set `from = {tier_start}`, or omit it");
            return Err(tier.error(
                "from",
                format!("{problem}: tier {number} starts at {from} instead of {tier_start}; {remedy}"),
            ));
        }
        // Stripe writes the last tier's limit as `inf`.
        let is_unbounded = tier.get::<String>("up_to")?.is_some_and(|tier_end| tier_end == "inf");
        let tier_end: Option<FixedPoint> = if is_unbounded { None } else { tier.get("up_to")? };
        let problem = match (tier_end, number == sections.len()) {
            (Some(end), _) if end <= tier_start => Some(format!(
                "overlapping tiers: tier {number} starts at {tier_start} and ends at {end}; `up_to` must \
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
        if let Some(problem) = problem {
            return Err(tier.error("up_to", problem));
        }
        let flat_fee = tier.get("flat")?;
        let unit_price = if flat_fee.is_some() {
            tier.get("price")?.unwrap_or_default()
        } else {
            tier.parse_required("price", "0.05")?
        };
        tiers.push(PriceTier { upper_bound: tier_end, unit_price, flat_fee: flat_fee.unwrap_or_default() });
        tier_start = tier_end.unwrap_or(tier_start);
    }
    Ok(tiers)
}

fn parse_commitments_or_credits<'a>(
    card: &TomlSection<'a>,
    key: &str,
    description: &'static str,
    currency: Currency,
) -> Result<Vec<(CommitmentOrCredit, TomlSection<'a>)>, RateCardError> {
    let mut entries: Vec<(CommitmentOrCredit, TomlSection)> = Vec::new();
    for section in card.child_sections(key, description, &["name", "amount", "from", "until"])? {
        let (name, (first_day, last_day)) = (parse_name(&section, "name")?, parse_date_range(&section)?);
        let amount = currency.parse_amount(&section.parse_required::<String>("amount", "100")?);
        let amount = amount.map_err(|error| section.error("amount", format!("`amount`: {error}")))?;
        if amount <= Amount::ZERO {
            return Err(
                section.error("amount", format!("the `amount` of {description} must be greater than 0"))
            );
        }
        if entries.iter().any(|(other_entry, _)| other_entry.name == name) {
            return Err(section
                .error("name", format!("{description} named {name:?} already exists; choose another name")));
        }
        entries.push((CommitmentOrCredit { name, first_day, last_day, amount }, section));
    }
    Ok(entries)
}

fn parse_commitments(
    card: &TomlSection,
    currency: Currency,
) -> Result<Vec<CommitmentOrCredit>, RateCardError> {
    let mut entries = parse_commitments_or_credits(card, "commitment", "a commitment", currency)?;
    entries.sort_by_key(|(entry, _)| entry.first_day);
    let mut previous_entry: Option<&CommitmentOrCredit> = None;
    for (entry, section) in &entries {
        section.parse_required::<Day>("until", "2026-12-31")?;
        let month_boundaries = [
            ("from", entry.first_day, entry.first_day.month().first_day()),
            ("until", entry.last_day, entry.last_day.month().last_day()),
        ];
        if let Some((key, _, boundary)) =
            month_boundaries.into_iter().find(|(_, day, boundary)| day != boundary)
        {
            return Err(
                section.error(key, format!("a commitment must cover whole months; set `{key} = {boundary}`"))
            );
        }
        if let Some(other_entry) =
            previous_entry.filter(|other_entry| other_entry.last_day >= entry.first_day)
        {
            let (name, until) = (&other_entry.name, other_entry.last_day);
            let message = format!(
                "overlapping commitments: commitment {name:?} lasts until {until}; start this one after that date"
            );
            return Err(section.error("from", message));
        }
        previous_entry = Some(entry);
    }
    Ok(entries.into_iter().map(|(entry, _)| entry).collect())
}

fn parse_credits(card: &TomlSection, currency: Currency) -> Result<Vec<CommitmentOrCredit>, RateCardError> {
    let mut entries: Vec<CommitmentOrCredit> =
        parse_commitments_or_credits(card, "credit", "a credit", currency)?
            .into_iter()
            .map(|(entry, _)| entry)
            .collect();
    entries.sort_by(|a, b| (a.last_day, &a.name).cmp(&(b.last_day, &b.name)));
    Ok(entries)
}
