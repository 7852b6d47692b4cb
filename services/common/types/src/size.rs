//! Parses the sizes in command-line options and in `node.toml`.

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
