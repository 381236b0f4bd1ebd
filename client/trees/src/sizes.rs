//! Parses human-readable sizes: `100`, `10K`, `1.5GiB`. K, M, G and T are powers of 1024.

const UNITS: [(&str, u32); 5] = [("K", 10), ("M", 20), ("G", 30), ("T", 40), ("P", 50)];

/// Parses a size into bytes.
pub fn typed(text: &str) -> Result<u64, String> {
    let wrong = || format!("'{text}' is not a valid size; use 100, 10K or 1.5G");
    let upper = text.trim().to_ascii_uppercase();
    let number = upper.trim_end_matches('B').trim_end_matches('I').trim_end();
    let unit = UNITS.iter().find_map(|(unit, shift)| Some((number.strip_suffix(unit)?, *shift)));
    let (number, shift) = unit.unwrap_or((number, 0));
    let number = number.trim_end();
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(1 << shift).ok_or_else(wrong);
    }
    let bytes =
        number.parse::<f64>().ok().filter(|_| shift > 0).map(|number| number * (1_u64 << shift) as f64);
    bytes.filter(|bytes| (0.0..1e18).contains(bytes)).map(|bytes| bytes as u64).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_with_various_suffixes() {
        for (text, bytes) in [
            ("0", 0),
            ("100", 100),
            ("10K", 10 << 10),
            ("10k", 10 << 10),
            ("1.5GiB", 3 << 29),
            ("2 MB", 2 << 20),
        ] {
            assert_eq!(typed(text), Ok(bytes), "{text}");
        }
        for text in ["", "K", "-1", "1.5", "1X", "99999999P", "nan", "infK"] {
            assert!(typed(text).is_err(), "{text}");
        }
    }
}
