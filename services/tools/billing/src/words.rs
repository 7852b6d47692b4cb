//! Parses and formats months, labels and quantities. The only external input is the current month.

use std::collections::BTreeMap;

use meridian_rating::{Meter, Month};
use meridian_terminal::exit::Failure;
use meridian_terminal::near;
use meridian_types::{Clock as _, SystemClock};

/// Label values by key.
pub type Labels = BTreeMap<String, String>;

/// Returns the current month in UTC, according to the local clock.
pub fn this_month() -> Month {
    Month::of(SystemClock.now())
}

/// Parses a month such as `2026-03`, `this` or `last`.
pub fn parse_month(text: &str) -> Result<Month, String> {
    month_from(text, this_month())
}

fn month_from(text: &str, this: Month) -> Result<Month, String> {
    match text.trim() {
        "this" => Ok(this),
        "last" => Ok(this.previous()),
        text => text.parse().map_err(|error| format!("{error}; `this` and `last` are also accepted")),
    }
}

/// Formats a month for a request. `None` becomes an empty string, which selects the current month by the node's clock.
pub fn month_asked(month: Option<Month>) -> String {
    month.map(|month| month.to_string()).unwrap_or_default()
}

/// Formats a metered quantity with its unit. The value is returned unchanged if this release does not know the meter.
pub fn quantity(meter: &str, counted: &str) -> String {
    let (sign, digits) = counted.strip_prefix('-').map_or(("", counted), |digits| ("-", digits));
    match (meter.parse::<Meter>(), digits.parse()) {
        (Ok(meter), Ok(counted)) => format!("{sign}{}", meter.human(counted)),
        _ => counted.to_owned(),
    }
}

/// Formats labels as `project=web, team=a`.
pub fn labels(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(", ")
}

/// Builds the error for removing an item that does not exist, with suggestions from `names`.
pub fn not_among<'a>(what: &str, name: &str, names: impl IntoIterator<Item = &'a String>) -> Failure {
    let like = near::among(name, names.into_iter().map(String::as_str));
    Failure::input(meridian_terminal::human::plain(&format!(
        "cannot change or remove {what} {name}: not found{like}; nothing was changed"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_month_may_be_of_the_last_year() {
        let of = |text| month_from(text, "2027-01".parse().unwrap()).map(|month| month.to_string());
        assert_eq!(
            [of("last"), of("this"), of("2026-03")].map(Result::unwrap),
            ["2026-12", "2027-01", "2026-03"]
        );
        for bad in ["", "2026-13", "March", "2026-03-01"] {
            assert!(of(bad).unwrap_err().contains("`last` are also accepted"), "{bad:?}");
        }
    }

    #[test]
    fn quantities_have_their_units_and_signs() {
        assert_eq!(quantity("ingress", "1536"), "1.5 KiB");
        assert_eq!(quantity("egress", "-1536"), "-1.5 KiB");
        assert_eq!(quantity("of a later release", "1536"), "1536");
    }
}
