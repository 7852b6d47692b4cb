//! Parses and formats points in time: dates, Unix timestamps and relative times.

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo};
use meridian_types::Timestamp;

/// Examples of the accepted forms, for error messages.
const ACCEPTED_TIME_FORMATS: &str =
    "2024-03-04, 2024-03-04T12:00:00Z, or Unix seconds or milliseconds such as 1709553600";

/// Parses a time in any form that [`parse_absolute_time`] accepts, `now`, or a relative time such as `-5m` or `2 hours
/// ago`.
///
/// # Errors
/// Returns a message that describes the accepted forms.
pub fn parse_timestamp(text: &str, now: jiff::Timestamp) -> Result<Timestamp, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("now") {
        return to_timestamp(text, now);
    }
    if let Ok(span) = text.parse::<Span>() {
        if !text.starts_with(['-', '+']) && !span.is_negative() {
            return Err(format!(
                "{text:?} is a duration, not a point in time; for a time in the past, write -{text}"
            ));
        }
        let time =
            span.to_duration(SpanRelativeTo::days_are_24_hours()).and_then(|offset| now.checked_add(offset));
        let time = time.map_err(|_| {
            format!("invalid relative time {text:?}: use weeks, days, hours, minutes and seconds")
        })?;
        return to_timestamp(text, time);
    }
    parse_time(text, &format!("expected now, -5m, {ACCEPTED_TIME_FORMATS}"))
}

/// Parses a date, a date and time (UTC if it has no offset), or a Unix timestamp.
///
/// # Errors
/// Returns a message that describes the accepted forms.
pub fn parse_absolute_time(text: &str) -> Result<Timestamp, String> {
    parse_time(text.trim(), &format!("expected {ACCEPTED_TIME_FORMATS}"))
}

/// Formats Unix milliseconds as a UTC time with second precision.
pub fn format_utc(unix_ms: u64) -> String {
    let time =
        i64::try_from(unix_ms).ok().and_then(|unix_ms| jiff::Timestamp::from_millisecond(unix_ms).ok());
    time.map_or_else(|| unix_ms.to_string(), |time| time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

fn parse_time(text: &str, hint: &str) -> Result<Timestamp, String> {
    // Prefer to read eight digits as a date, because as Unix seconds they would be in the early 1970s.
    let date = Some(text).filter(|text| text.len() == 8).and_then(|text| text.parse::<Date>().ok());
    if let Some(date) = date.filter(|date| date.year() >= 1970) {
        let midnight =
            date.to_zoned_datetime(TimeZone::UTC).map_err(|_| format!("invalid time {text:?}: {hint}"))?;
        return to_timestamp(text, midnight.timestamp());
    }
    if text.starts_with(|first: char| first.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
    {
        return parse_unix_timestamp(text).ok_or_else(|| format!("invalid time {text:?}: {hint}"));
    }
    if let Ok(time) = text.parse::<jiff::Timestamp>() {
        return to_timestamp(text, time);
    }
    let utc_time = text.parse::<DateTime>().and_then(|date| date.to_zoned_datetime(TimeZone::UTC));
    match utc_time {
        Ok(time) => to_timestamp(text, time.timestamp()),
        Err(_) => Err(format!("invalid time {text:?}: {hint}")),
    }
}

fn to_timestamp(text: &str, time: jiff::Timestamp) -> Result<Timestamp, String> {
    let unix_ms = u64::try_from(time.as_millisecond());
    unix_ms.map(Timestamp).map_err(|_| format!("invalid time {text:?}: times before 1970 are not supported"))
}

/// Parses Unix seconds, milliseconds, microseconds or nanoseconds, distinguished by magnitude. Each unit covers the
/// years 1973 to 5138. Seconds may have a fraction.
fn parse_unix_timestamp(text: &str) -> Option<Timestamp> {
    const MIN_TIMESTAMP_READ_AS_MILLIS: u64 = 100_000_000_000;
    const MIN_TIMESTAMP_READ_AS_MICROS: u64 = MIN_TIMESTAMP_READ_AS_MILLIS * 1000;
    const MIN_TIMESTAMP_READ_AS_NANOS: u64 = MIN_TIMESTAMP_READ_AS_MICROS * 1000;
    let (integer_part, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let integer_part: u64 = integer_part.parse().ok()?;
    if !fraction.bytes().all(|byte| byte.is_ascii_digit())
        || (text.contains('.') && integer_part >= MIN_TIMESTAMP_READ_AS_MILLIS)
    {
        return None;
    }
    let unix_ms = match integer_part {
        ..MIN_TIMESTAMP_READ_AS_MILLIS => {
            integer_part * 1000 + format!("{fraction:0<3}")[..3].parse::<u64>().ok()?
        }
        MIN_TIMESTAMP_READ_AS_MILLIS..MIN_TIMESTAMP_READ_AS_MICROS => integer_part,
        MIN_TIMESTAMP_READ_AS_MICROS..MIN_TIMESTAMP_READ_AS_NANOS => integer_part / 1000,
        _ => integer_part / 1_000_000,
    };
    Some(Timestamp(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2024-03-04T12:00:00Z in Unix milliseconds.
    const NOON_MS: u64 = 1_709_553_600_000;

    fn parse_time(text: &str) -> Result<u64, String> {
        parse_timestamp(text, jiff::Timestamp::from_millisecond(NOON_MS as i64).unwrap()).map(|time| time.0)
    }

    #[test]
    fn infers_unix_time_unit_from_magnitude() {
        for text in ["1709553600", "1709553600000", "1709553600000000", "1709553600000000000", "1709553600.0"]
        {
            assert_eq!(parse_time(text), Ok(NOON_MS), "{text}");
        }
        assert_eq!(parse_time("1709553600.25"), Ok(NOON_MS + 250));
        assert_eq!(parse_time("1709553600.123456789"), Ok(NOON_MS + 123));
        assert_eq!(parse_time("0"), Ok(0));
        for invalid_text in ["99999999999999999999999", "1.2.3", "1709553600000.5", "1709553600,5"] {
            assert!(parse_time(invalid_text).unwrap_err().contains("invalid time"), "{invalid_text}");
        }
    }

    #[test]
    fn dates_default_to_utc() {
        for text in [
            "2024-03-04T12:00:00Z",
            "2024-03-04T07:00:00-05:00",
            "2024-03-04 12:00",
            "2024-03-04T12:00:00",
            "2024-03-04 12:00:00Z",
        ] {
            assert_eq!(parse_time(text), Ok(NOON_MS), "{text}");
        }
        assert_eq!(parse_time("2024-03-04"), Ok(NOON_MS - 12 * 3_600_000));
        assert_eq!(parse_time("20240304"), Ok(NOON_MS - 12 * 3_600_000), "and not seconds");
        assert!(parse_time("1969-12-31").unwrap_err().contains("before 1970"));
    }

    #[test]
    fn parses_relative_times() {
        assert_eq!(parse_time("now"), Ok(NOON_MS));
        for text in ["-5m", "-300s", "5 minutes ago", "5m ago"] {
            assert_eq!(parse_time(text), Ok(NOON_MS - 300_000), "{text}");
        }
        assert_eq!(parse_time("-1h30m"), Ok(NOON_MS - 5_400_000));
        assert_eq!(parse_time("-7d"), Ok(NOON_MS - 7 * 86_400_000));
        assert_eq!(parse_time("+1h"), Ok(NOON_MS + 3_600_000));
        assert!(parse_time("5m").unwrap_err().contains("write -5m"));
        assert!(parse_time("-1mo").unwrap_err().contains("use weeks, days"));
        assert!(parse_time("-100000d").unwrap_err().contains("before 1970"));
    }

    #[test]
    fn rejects_invalid_times_with_examples() {
        for invalid_text in
            ["", "yesterday", "noon", "2024-02-30", "2024-13-01", "04.03.2024", "12:00", "-5", "-"]
        {
            let message = parse_time(invalid_text).unwrap_err();
            assert!(
                message.contains("invalid time") && message.contains("2024-03-04T12:00:00Z"),
                "{invalid_text}: {message}"
            );
        }
    }
}
