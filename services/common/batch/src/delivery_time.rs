//! Parses and checks the header with which an event names the time before which work queues do not deliver it.
//!
//! If an event has the header several times, the last one counts. A null value means that it has no delivery time.

use std::time::Duration;

use meridian_types::Timestamp;

/// The header that holds an event's delivery time: milliseconds since the Unix epoch in decimal, or an RFC 3339 time.
pub const DELIVER_AT_HEADER: &str = "meridian-deliver-at";

/// The longest time from an event's publication to its delivery time.
pub const MAX_DELIVERY_DELAY: Duration = Duration::from_secs(30 * 24 * 60 * 60);

const MAX_EXCERPT_BYTES: usize = 64;

/// The reason why a delivery time is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryTimeError {
    /// Contains the start of the header's value.
    #[error(
        "invalid value {0:?} for {DELIVER_AT_HEADER}: expected milliseconds since the Unix epoch, or an RFC 3339 time \
         such as 2026-06-15T12:00:00Z"
    )]
    Malformed(String),
    #[error(
        "invalid value {value} for {DELIVER_AT_HEADER}: it looks like {unit}; expected milliseconds since the Unix epoch"
    )]
    WrongUnit { value: u64, unit: &'static str },
    #[error(
        "the delivery time is {:.1} days ahead, but the limit is 30 days; choose an earlier time",
        delay.as_secs_f64() / 86_400.0
    )]
    TooFarAhead { delay: Duration },
}

/// Parses the value of [`DELIVER_AT_HEADER`].
///
/// # Errors
/// The value is malformed, or is a time of this century in another unit.
pub fn parse_delivery_time(value: &[u8]) -> Result<Timestamp, DeliveryTimeError> {
    let wrong_unit = |value, unit| Err(DeliveryTimeError::WrongUnit { value, unit });
    match parse_decimal(value) {
        Some(value @ 1_000_000_000..10_000_000_000) => wrong_unit(value, "seconds"),
        Some(value @ 1_000_000_000_000_000..10_000_000_000_000_000) => wrong_unit(value, "microseconds"),
        Some(value @ 1_000_000_000_000_000_000..) => wrong_unit(value, "nanoseconds"),
        Some(milliseconds) => Ok(Timestamp(milliseconds)),
        None => parse_rfc3339(value).ok_or_else(|| {
            let excerpt = &value[..value.len().min(MAX_EXCERPT_BYTES)];
            DeliveryTimeError::Malformed(String::from_utf8_lossy(excerpt).into_owned())
        }),
    }
}

/// Returns how long an event that is published at `now` waits, given the value of its [`DELIVER_AT_HEADER`]. The delay
/// is zero for a time in the past.
///
/// # Errors
/// As for [`parse_delivery_time`], or the delay exceeds [`MAX_DELIVERY_DELAY`].
pub fn delivery_delay(value: &[u8], now: Timestamp) -> Result<Duration, DeliveryTimeError> {
    let delay = Duration::from_millis(parse_delivery_time(value)?.0.saturating_sub(now.0));
    if delay > MAX_DELIVERY_DELAY { Err(DeliveryTimeError::TooFarAhead { delay }) } else { Ok(delay) }
}

fn parse_decimal(digits: &[u8]) -> Option<u64> {
    let append = |number: u64, digit: &u8| {
        number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
    };
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty())
}

/// Parses an RFC 3339 time. Rounds up to a whole millisecond, and to the Unix epoch.
pub fn parse_rfc3339(text: &[u8]) -> Option<Timestamp> {
    let (date_time, rest) = text.split_at_checked(19)?;
    if !matches!(date_time, [_, _, _, _, b'-', _, _, b'-', _, _, b'T' | b't', _, _, b':', _, _, b':', _, _]) {
        return None;
    }
    let field = |digits: &[u8], max: u64| parse_decimal(digits).filter(|n| *n <= max).map(u64::cast_signed);
    let (fraction, offset_minutes) = match rest {
        [fraction @ .., b'Z' | b'z'] => (fraction, 0),
        [fraction @ .., sign @ (b'+' | b'-'), h1, h2, b':', m1, m2] => {
            let minutes = field(&[*h1, *h2], 23)? * 60 + field(&[*m1, *m2], 59)?;
            (fraction, if *sign == b'+' { minutes } else { -minutes })
        }
        _ => return None,
    };
    let milliseconds = match fraction {
        [] => 0,
        [b'.', digits @ ..] if !digits.is_empty() && digits.iter().all(u8::is_ascii_digit) => {
            let padded = [0, 1, 2].map(|index| digits.get(index).copied().unwrap_or(b'0'));
            field(&padded, 999)? + i64::from(digits.iter().skip(3).any(|digit| *digit != b'0'))
        }
        _ => return None,
    };
    let part = |start: usize, max: u64| field(&date_time[start..start + 2], max);
    let days = days_since_epoch(field(&date_time[..4], 9999)?, part(5, 12)?, part(8, 31)?)?;
    let minutes = (days * 24 + part(11, 23)?) * 60 + part(14, 59)? - offset_minutes;
    Some(Timestamp(((minutes * 60 + part(17, 60)?) * 1000 + milliseconds).max(0).cast_unsigned()))
}

/// Returns `None` if the date does not exist.
fn days_since_epoch(year: i64, month: i64, day: i64) -> Option<i64> {
    let is_leap_year = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let month_lengths = [31, 28 + i64::from(is_leap_year), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let month_index = usize::try_from(month - 1).ok()?;
    let days_before = |year: i64| year * 365 + (year + 3) / 4 - (year + 99) / 100 + (year + 399) / 400;
    (1..=*month_lengths.get(month_index)?).contains(&day).then(|| {
        days_before(year) - days_before(1970) + month_lengths[..month_index].iter().sum::<i64>() + day - 1
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchBuilder, BatchLimits, Codec, Event, Header, validate_batch};

    const NOON: u64 = 1_781_524_800_000;

    #[test]
    fn parses_milliseconds_and_rfc_3339() {
        for (text, milliseconds) in [
            ("0", 0),
            ("1781524800000", NOON),
            ("2026-06-15T12:00:00Z", NOON),
            ("2026-06-15t14:30:00.25+02:30", NOON + 250),
            ("2026-06-15T07:00:00.0001-05:00", NOON + 1),
            ("2000-02-29T23:59:60Z", 951_868_800_000),
            ("2100-03-01T00:00:00Z", 4_107_542_400_000),
            ("1969-12-31T23:59:59Z", 0),
        ] {
            assert_eq!(parse_delivery_time(text.as_bytes()), Ok(Timestamp(milliseconds)), "{text}");
        }
    }

    #[test]
    fn refuses_malformed_values() {
        for text in [
            "",
            "soon",
            "-1",
            "+1781524800000",
            "1781524800000.5",
            "99999999999999999999999",
            "2026-06-15T12:00:00",
            "2026-06-15T12:00Z",
            "2026-06-15T12:00:00.Z",
            "2026-06-15T24:00:00Z",
            "2026-00-15T12:00:00Z",
            "2100-02-29T12:00:00Z",
        ] {
            assert_eq!(parse_delivery_time(text.as_bytes()), Err(DeliveryTimeError::Malformed(text.into())));
        }
    }

    #[test]
    fn names_the_wrong_unit() {
        for (value, unit) in
            [(NOON / 1000, "seconds"), (NOON * 1000, "microseconds"), (NOON * 1_000_000, "nanoseconds")]
        {
            let parsed = parse_delivery_time(value.to_string().as_bytes());
            assert_eq!(parsed, Err(DeliveryTimeError::WrongUnit { value, unit }));
        }
    }

    #[test]
    fn delay_is_zero_in_the_past_and_at_most_thirty_days() {
        let delay_of = |time: u64| delivery_delay(time.to_string().as_bytes(), Timestamp(NOON));
        let latest = NOON + MAX_DELIVERY_DELAY.as_secs() * 1000;
        assert_eq!((delay_of(NOON - 1), delay_of(latest)), (Ok(Duration::ZERO), Ok(MAX_DELIVERY_DELAY)));
        assert!(matches!(delay_of(latest + 1), Err(DeliveryTimeError::TooFarAhead { .. })));
    }

    #[test]
    fn validation_reports_the_header() {
        for (key, expected) in [(DELIVER_AT_HEADER, true), ("deliver-at", false)] {
            let mut batch = BatchBuilder::new(Codec::Zstd);
            let headers = vec![Header { key: key.into(), value: Some("0".into()) }];
            batch.push(&Event { headers, ..Event::default() }).unwrap();
            batch.push(&Event::default()).unwrap();
            let info = validate_batch(&batch.build().unwrap(), &BatchLimits::DEFAULT).unwrap();
            assert_eq!(info.has_delivery_times, expected);
        }
    }
}
