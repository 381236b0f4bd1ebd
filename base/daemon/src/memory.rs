//! Memory settings.

pub use eggs_wire::memory::{of_host, scaled};

/// The memory setting of programs that host shards.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct MetadataArgs {
    /// Memory for the shards' metadata, as in 4G; at least 32M is used
    /// [default: an eighth of the host's memory, and at least 128M]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub metadata_memory: Option<u64>,
}

/// Parses a size such as `512M` or `4GiB`. Units are powers of 1024.
///
/// # Errors
/// Returns a human-readable message that describes the expected format.
pub fn size(text: &str) -> Result<u64, String> {
    let digits = text.bytes().take_while(|&byte| byte.is_ascii_digit() || byte == b'.').count();
    let (number, unit) = text.split_at(digits);
    // A unit is required, because a bare number could mean either bytes or MiB.
    let unit_bytes: Option<u64> = match unit.trim_start().to_ascii_uppercase().as_str() {
        "K" | "KB" | "KI" | "KIB" => Some(1 << 10),
        "M" | "MB" | "MI" | "MIB" => Some(1 << 20),
        "G" | "GB" | "GI" | "GIB" => Some(1 << 30),
        "T" | "TB" | "TI" | "TIB" => Some(1 << 40),
        _ => None,
    };
    let bytes = unit_bytes.zip(number.parse::<f64>().ok()).map(|(unit, number)| number * unit as f64);
    let bytes = bytes.filter(|bytes| (1.0..u64::MAX as f64).contains(bytes));
    let expected = || "a number above 0 with K, M, G or T is expected, as in 512M or 1.5G".to_owned();
    bytes.map(|bytes| bytes as u64).ok_or_else(expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_needs_a_unit() {
        assert_eq!(["1k", "512M", "1.5 GiB"].map(size), [Ok(1 << 10), Ok(512 << 20), Ok(3 << 29)]);
        for wrong in ["", "512", "G", "0M", "-1G", "1.2.3G", "1X", "99999999999T"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }
}
