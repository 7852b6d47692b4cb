//! Tests days, months, meters, units and amounts.

use meridian_rating::{
    Amount, AmountError, Currency, Day, Meter, Month, PricingUnit, parse_amount, scale_by_ratio,
};
use meridian_types::Timestamp;

#[test]
fn calendar_matches_jiff() {
    let (mut day, mut jiff_date) = (Month::FIRST.first_day(), jiff::civil::date(1970, 1, 1));
    // Check every day until past the years 2100, which has no leap day, and 2400, which has one.
    for number in 0..160_000 {
        assert_eq!(day.start(), Timestamp(number * 86_400_000));
        assert_eq!((Day::of(day.start()), Day::of(Timestamp(day.end().0 - 1))), (day, day));
        assert_eq!(
            (day.index_in_month() + 1, day.month().day_count()),
            (jiff_date.day() as usize, jiff_date.days_in_month() as usize)
        );
        if number % 97 == 0 {
            assert_eq!((day.to_string(), jiff_date.to_string().parse()), (jiff_date.to_string(), Ok(day)));
            assert_eq!(day.next().previous(), day);
        }
        (day, jiff_date) = (day.next(), jiff_date.tomorrow().unwrap());
    }
    assert_eq!(Day::of(Timestamp(u64::MAX)).to_string(), "9999-12-31");
}

#[test]
fn rejects_invalid_days_and_months() {
    for invalid_text in
        ["", "2026", "2026-3", "2026-13", "2026-00", "1969-12", "+026-01", "2026-03-01", "März"]
    {
        assert!(
            invalid_text.parse::<Month>().unwrap_err().to_string().contains("as 2026-03"),
            "{invalid_text}"
        );
    }
    assert_eq!("2026-02-29".parse::<Day>().unwrap_err().to_string(), "invalid day 29: 2026-02 has 28 days");
    for invalid_text in ["2026-02-00", "2026-02", "01.02.2026", "2026-02-1"] {
        assert!(invalid_text.parse::<Day>().is_err(), "{invalid_text}");
    }
}

#[test]
fn formats_usage_for_display() {
    assert_eq!(
        [0, 1023, 3 << 29].map(|counted| Meter::Ingress.format_human(counted)),
        ["0 B", "1023 B", "1.5 GiB"]
    );
    assert_eq!(Meter::Storage.format_human(7_200 << 20), "2.0 MiB-hours");
    assert_eq!(
        [1, 5_400].map(|counted| Meter::Streams.format_human(counted)),
        ["<0.1 stream-hours", "1.5 stream-hours"]
    );
    for (index, meter) in Meter::ALL.into_iter().enumerate() {
        assert_eq!((meter as usize, meter.to_string().parse()), (index, Ok(meter)));
        assert!(!meter.format_human(u128::MAX).is_empty());
        assert_eq!(
            PricingUnit::parse(meter, &PricingUnit::default_for(meter).to_string()),
            Some(PricingUnit::default_for(meter))
        );
    }
}

#[test]
fn pricing_units_convert_to_base_units() {
    let february: Month = "2026-02".parse().unwrap();
    let base_units_in =
        |meter, unit| PricingUnit::parse(meter, unit).map(|unit| unit.size_in_base_units(february));
    assert_eq!(base_units_in(Meter::Egress, "GB"), Some(1_000_000_000));
    assert_eq!(base_units_in(Meter::Storage, "KiB-months"), Some(1_024 * 28 * 86_400));
    assert_eq!(base_units_in(Meter::Streams, "stream-hour"), Some(3_600));
    assert_eq!(base_units_in(Meter::Requests, "million requests"), Some(1_000_000));
    assert_eq!(
        [
            base_units_in(Meter::Storage, "GiB"),
            base_units_in(Meter::Egress, "Gb"),
            base_units_in(Meter::Egress, "GB-hour")
        ],
        [None; 3]
    );
    let gib_unit = PricingUnit::default_for(Meter::Ingress);
    assert_eq!(
        [0, 100, 3 << 29].map(|counted| gib_unit.format_quantity(counted, february)),
        ["0", "0.000000093132", "1.5"]
    );
}

#[test]
fn parses_amounts_exactly_and_rejects_invalid_ones() {
    for (text, expected) in
        [("0.1", "0.1"), (" -1200.50", "-1200.50"), ("4e-7", "0.0000004"), ("1.5E3", "1500"), ("0e999", "0")]
    {
        assert_eq!(parse_amount(text).unwrap().to_string(), expected);
    }
    for invalid_text in ["", ".", "1,5", "$5", "nan", "inf", "0x10", "1e", "--1", "1.2.3", "1e99999"] {
        assert!(matches!(parse_amount(invalid_text), Err(AmountError::NotANumber(_))), "{invalid_text}");
    }
    assert!(matches!(parse_amount("1e18"), Err(AmountError::TooLarge(_))));
    assert!(matches!(parse_amount(&"9".repeat(60)), Err(AmountError::TooLarge(_))));
    assert!(matches!(parse_amount("1e-19"), Err(AmountError::TooManyDigits(_))));
}

#[test]
fn currency_formats_and_parses_with_its_decimals() {
    for (code, text) in [("JPY", "-1205"), ("usd", "-12.05"), ("KWD", "-1.205"), ("CLF", "-0.1205")] {
        let currency: Currency = code.parse().unwrap();
        assert_eq!(
            (currency.format(Amount(-1205)).as_str(), currency.parse_amount(text)),
            (text, Ok(Amount(-1205)))
        );
        assert!(matches!(currency.parse_amount("0.00001"), Err(AmountError::TooPrecise { .. })));
    }
    assert!(
        ["", " ", "XXX", "€", "EURO"].iter().all(|invalid_text| invalid_text.parse::<Currency>().is_err())
    );
}

#[test]
fn scaled_handles_products_beyond_128_bits() {
    assert_eq!(scale_by_ratio(u128::MAX, u128::MAX - 1, u128::MAX), u128::MAX - 1);
    assert_eq!(
        scale_by_ratio(10u128.pow(25), 10u128.pow(25), 3 * 10u128.pow(30)),
        33_333_333_333_333_333_333
    );
    assert_eq!((scale_by_ratio(u128::MAX, 3, 2), scale_by_ratio(1, 1, 0)), (u128::MAX, 0));
}
