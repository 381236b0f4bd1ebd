//! Parses file permissions on the command line.

/// Parses an octal mode such as `644`, `0755` or `1777`.
pub fn octal_mode(text: &str) -> Result<u32, String> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o7777 && !text.starts_with('+') => Ok(mode),
        _ => Err(format!("'{text}' is not a valid mode; use an octal number up to 7777, as in 0755")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal() {
        assert_eq!(octal_mode("0755"), Ok(0o755));
        assert_eq!(octal_mode("7777"), Ok(0o7777));
        for text in ["", "8", "u+x", "10000", "+7", "-1"] {
            assert!(octal_mode(text).is_err(), "{text}");
        }
    }
}
