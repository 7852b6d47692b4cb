//! Parses the sizes and durations in command-line options and YAML resources, and the sizes in `node.toml`.

use std::time::Duration;

/// Parses a whole number of bytes with an optional unit: `65536`, `64KiB` or `10 GB`. `K`, `M`, `G` and `T` are powers of 1,024, like
/// `KiB`; `kB`, `MB`, `GB` and `TB` are powers of 1,000.
///
/// # Errors
/// A message for the user, if the text is not a size or the size exceeds `u64::MAX`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let unit = text.trim().trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number_text = text.trim().strip_suffix(unit).unwrap_or_default();
    let invalid_size_message =
        |examples: &str| format!("invalid size {text:?}: expected a value such as {examples}");
    let bytes_per_unit: u64 = match unit.trim_start() {
        "" | "B" => 1,
        "KiB" | "K" | "k" => 1 << 10,
        "MiB" | "M" => 1 << 20,
        "GiB" | "G" => 1 << 30,
        "TiB" | "T" => 1 << 40,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "TB" => 1_000_000_000_000,
        _ => return Err(invalid_size_message("65536, 64KiB, 1MiB or 10GiB")),
    };
    let number_text: u64 = number_text.parse().map_err(|_| invalid_size_message("65536 or 64KiB"))?;
    number_text.checked_mul(bytes_per_unit).ok_or_else(|| format!("{text:?} is out of range"))
}

/// Parses a size like [`parse_bytes`], and also as Kubernetes writes it: `1.5Gi`, `1Pi` or `2e9`.
///
/// # Errors
/// A message for the user, if the text is not a size or the size exceeds `u64::MAX`.
pub fn parse_byte_quantity(text: &str) -> Result<u64, String> {
    let (number, unit) = split_number(text.trim());
    let bytes_per_unit: Option<u64> = match unit {
        "P" | "Pi" => Some(1 << 50),
        "E" | "Ei" => Some(1 << 60),
        _ if unit.starts_with(['e', 'E']) => {
            unit[1..].parse().ok().and_then(|power| 10_u64.checked_pow(power))
        }
        _ if unit.ends_with('i') => parse_bytes(&format!("1 {unit}B")).ok(),
        _ => parse_bytes(&format!("1 {unit}")).ok(),
    };
    bytes_per_unit
        .and_then(|factor| u64::try_from(multiply_decimal(number, factor)?).ok())
        .ok_or_else(|| format!("invalid size {text:?}: expected a value such as 65536, 10GiB or 1.5Gi"))
}

/// Parses a duration such as `500ms`, `1.5s`, `1h30m` or `7d`. A number without a unit is rejected.
///
/// # Errors
/// Returns a message that describes the accepted forms.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid =
        || format!("invalid duration {text:?}: expected a value such as 500ms, 30s, 2m, 1h, 7d or 1w");
    let (mut rest, mut nanos) = (text.trim(), 0_u128);
    loop {
        let (number, tail) = split_number(rest);
        let (unit, tail) = tail.split_at(tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len()));
        let unit_ms: u64 = match unit.trim() {
            "ms" => 1,
            "s" => 1000,
            "m" | "min" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            "w" => 604_800_000,
            _ => return Err(invalid()),
        };
        nanos = nanos.saturating_add(multiply_decimal(number, unit_ms * 1_000_000).ok_or_else(invalid)?);
        if tail.is_empty() {
            let seconds =
                u64::try_from(nanos / 1_000_000_000).map_err(|_| format!("{text:?} is out of range"))?;
            return Ok(Duration::new(seconds, (nanos % 1_000_000_000) as u32));
        }
        rest = tail;
    }
}

fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()))
}

/// Multiplies a decimal number exactly, and rounds the product up.
fn multiply_decimal(number: &str, factor: u64) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let product = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(u128::from(factor))?;
    Some(product.div_ceil(10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_binary_decimal_and_bare_sizes() {
        assert_eq!(parse_bytes(" 512 "), Ok(512));
        assert_eq!(parse_bytes("64KiB"), Ok(65536));
        assert_eq!(parse_bytes("10 MB"), Ok(10_000_000));
        for invalid_size in ["", "KiB", "1.5MiB", "-1", "99999999999TiB"] {
            assert!(parse_bytes(invalid_size).is_err(), "{invalid_size:?}");
        }
    }
}
