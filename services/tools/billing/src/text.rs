//! Parses and formats months, labels and quantities for the billing commands.

use std::collections::BTreeMap;

use meridian_rating::{Meter, Month};
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::suggest;
use meridian_types::{Clock as _, SystemClock};

/// Label values by key.
pub type Labels = BTreeMap<String, String>;

/// Returns the current month in UTC, according to the local clock.
pub fn current_month() -> Month {
    Month::of(SystemClock.now())
}

/// Parses a month such as `2026-03`, `this` or `last`.
pub fn parse_month(text: &str) -> Result<Month, String> {
    parse_month_or_keyword(text, current_month())
}

fn parse_month_or_keyword(text: &str, this_month: Month) -> Result<Month, String> {
    match text.trim() {
        "this" => Ok(this_month),
        "last" => Ok(this_month.previous()),
        text => text.parse().map_err(|error| format!("{error}; `this` and `last` are also accepted")),
    }
}

/// Formats a month for a request. `None` becomes an empty string, which selects the current month by the node's clock.
pub fn format_month_param(month: Option<Month>) -> String {
    month.map(|month| month.to_string()).unwrap_or_default()
}

/// Formats a metered quantity with its unit. The value is returned unchanged if this release does not know the meter.
pub fn format_quantity(meter: &str, value: &str) -> String {
    let (sign, digits) = value.strip_prefix('-').map_or(("", value), |digits| ("-", digits));
    match (meter.parse::<Meter>(), digits.parse()) {
        (Ok(meter), Ok(value)) => format!("{sign}{}", meter.format_human(value)),
        _ => value.to_owned(),
    }
}

/// Formats labels as `project=web, team=a`.
pub fn format_labels(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(", ")
}

/// Builds the error for removing an item that does not exist, with suggestions from `known_names`.
pub fn unknown_item_error<'a>(
    item_kind: &str,
    name: &str,
    known_names: impl IntoIterator<Item = &'a String>,
) -> CommandFailure {
    let suggestion = suggest::did_you_mean(name, known_names.into_iter().map(String::as_str));
    CommandFailure::bad_input(meridian_terminal::human::escape_control_chars(&format!(
        "cannot change or remove {item_kind} {name}: not found{suggestion}; nothing was changed"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_month_crosses_year_boundary() {
        let parse =
            |text| parse_month_or_keyword(text, "2027-01".parse().unwrap()).map(|month| month.to_string());
        assert_eq!(
            [parse("last"), parse("this"), parse("2026-03")].map(Result::unwrap),
            ["2026-12", "2027-01", "2026-03"]
        );
        for invalid_month in ["", "2026-13", "March", "2026-03-01"] {
            assert!(
                parse(invalid_month).unwrap_err().contains("`last` are also accepted"),
                "{invalid_month:?}"
            );
        }
    }

    #[test]
    fn formats_quantities_with_unit_and_sign() {
        assert_eq!(format_quantity("ingress", "1536"), "1.5 KiB");
        assert_eq!(format_quantity("egress", "-1536"), "-1.5 KiB");
        assert_eq!(format_quantity("of a later release", "1536"), "1536");
    }
}
