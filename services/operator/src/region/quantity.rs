//! Converts Kubernetes quantities to bytes.

const QUANTITY_SUFFIX_MULTIPLIERS: [(&str, f64); 11] = [
    ("", 1.0),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("P", 1e15),
    ("Ki", (1u64 << 10) as f64),
    ("Mi", (1u64 << 20) as f64),
    ("Gi", (1u64 << 30) as f64),
    ("Ti", (1u64 << 40) as f64),
    ("Pi", (1u64 << 50) as f64),
];

/// Returns the bytes of a quantity such as `100Gi`, or 0 if it is not a size.
pub fn parse_quantity_bytes(quantity: &str) -> u64 {
    let parse = |&(suffix, factor): &(&str, f64)| {
        let number: f64 = quantity.strip_suffix(suffix)?.parse().ok()?;
        Some((number * factor) as u64)
    };
    QUANTITY_SUFFIX_MULTIPLIERS.iter().find_map(parse).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_binary_and_decimal_sizes() {
        assert_eq!(parse_quantity_bytes("1Gi"), 1 << 30);
        assert_eq!(parse_quantity_bytes("1.5Gi"), parse_quantity_bytes("1536Mi"));
        assert_eq!(parse_quantity_bytes("20G"), 20_000_000_000);
        assert_eq!(parse_quantity_bytes("2e3"), 2000);
        assert_eq!(parse_quantity_bytes("large"), 0);
    }
}
