//! The conditions of reads and writes (RFC 9110, section 13).

use crate::refusal::{Result, refuse};

/// The conditional headers of a request. Times are whole seconds since 1970.
#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions<'a> {
    pub if_match: Option<&'a str>,
    pub if_none_match: Option<&'a str>,
    pub if_modified_since: Option<i64>,
    pub if_unmodified_since: Option<i64>,
}

/// Whether a header lists this ETag, with or without quotes.
pub fn lists(header: &str, etag: &str) -> bool {
    header.split(',').map(str::trim).any(|listed| listed == "*" || listed.trim_matches('"') == etag)
}

impl Conditions<'_> {
    /// Returns whether the client lacks the current version of the object. If this is false, the response is
    /// 304.
    pub fn is_modified(&self, etag: &str, modified: i64) -> Result<bool> {
        let is_expected = match self.if_match {
            Some(header) => lists(header, etag),
            None => self.if_unmodified_since.is_none_or(|since| modified <= since),
        };
        if !is_expected {
            refuse!(PreconditionFailed, "the object has changed");
        }
        Ok(match self.if_none_match {
            Some(header) => !lists(&header.replace("W/", ""), etag),
            None => self.if_modified_since.is_none_or(|since| modified > since),
        })
    }

    /// Returns whether a write depends on the object currently at the key.
    pub fn limit_writes(&self) -> bool {
        self.if_match.or(self.if_none_match).is_some()
    }

    /// Checks a write against the ETag of the object currently at the key.
    pub fn allow_write(&self, etag: Option<&str>) -> Result<()> {
        match etag {
            None if self.if_match.is_some() => refuse!(NoSuchKey, "If-Match names a key that does not exist"),
            Some(etag) if self.if_none_match.is_some_and(|header| lists(header, etag)) => {
                refuse!(PreconditionFailed, "the key exists")
            }
            Some(etag) if self.if_match.is_some_and(|header| !lists(header, etag)) => {
                refuse!(PreconditionFailed, "the object has changed")
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etag_conditions_take_precedence_over_time_conditions() {
        for (if_match, if_none_match, if_modified_since, if_unmodified_since, expected) in [
            (None, None, None, None, Some(true)),
            (Some(r#""x", "e""#), None, None, Some(9), Some(true)),
            (Some(r#"W/"e""#), None, None, None, None),
            (None, None, None, Some(9), None),
            (None, None, Some(10), Some(10), Some(false)),
            (None, Some(r#"W/"e""#), Some(9), None, Some(false)),
            (None, Some("x"), Some(10), None, Some(true)),
        ] {
            let conditions = Conditions { if_match, if_none_match, if_modified_since, if_unmodified_since };
            assert_eq!(conditions.is_modified("e", 10).ok(), expected, "{conditions:?}");
        }
    }

    #[test]
    fn conditional_writes_require_the_expected_object() {
        for (if_match, if_none_match, etag, code) in [
            (None, Some("*"), None, None),
            (None, Some("*"), Some("e"), Some("PreconditionFailed")),
            (Some("e"), None, Some("e"), None),
            (Some("x"), None, Some("e"), Some("PreconditionFailed")),
            (Some("*"), None, None, Some("NoSuchKey")),
        ] {
            let conditions = Conditions { if_match, if_none_match, ..Conditions::default() };
            assert_eq!(
                conditions.allow_write(etag).err().map(|refusal| refusal.code),
                code,
                "{conditions:?}"
            );
        }
    }
}
