//! Absolute paths, split into names.

use std::fmt;

use bytes::Bytes;
use eggs_proto::limits::PATH_BYTES_MAX;

use crate::error::{ClientError, Refusal, Result};

/// The components of a path, starting at the root. `.` and empty components are dropped, and `..` is resolved
/// lexically.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ParsedPath {
    pub names: Vec<Bytes>,
}

impl ParsedPath {
    pub fn parse(text: &[u8]) -> Result<ParsedPath> {
        let lossy = || String::from_utf8_lossy(text).into_owned();
        if text.first() != Some(&b'/') {
            return Err(ClientError::Invalid(format!("'{}' is not an absolute path", lossy())));
        }
        if text.len() > PATH_BYTES_MAX {
            return Err(ClientError::refused(Refusal::NameTooLong, "file name too long", lossy()));
        }
        let mut path = ParsedPath::default();
        path.extend(text);
        Ok(path)
    }

    /// Appends a relative path. Returns the number of levels by which it climbs above the start of this path.
    pub fn extend(&mut self, text: &[u8]) -> usize {
        let mut above = 0;
        for name in text.split(|&byte| byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => above += usize::from(self.names.pop().is_none()),
                name => self.names.push(Bytes::copy_from_slice(name)),
            }
        }
        above
    }

    /// Splits the path into its parent directory and its last component. Returns `None` for the root.
    pub fn split(mut self) -> Option<(ParsedPath, Bytes)> {
        let name = self.names.pop()?;
        Some((self, name))
    }

    #[must_use]
    pub fn join(&self, name: &[u8]) -> ParsedPath {
        let mut names = self.names.clone();
        names.push(Bytes::copy_from_slice(name));
        ParsedPath { names }
    }
}

impl fmt::Display for ParsedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.names.is_empty() {
            return f.write_str("/");
        }
        self.names.iter().try_for_each(|name| write!(f, "/{}", String::from_utf8_lossy(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_and_validated() {
        let shown = |text: &str| ParsedPath::parse(text.as_bytes()).unwrap().to_string();
        assert_eq!(shown("/"), "/");
        assert_eq!(shown("//a/./b/"), "/a/b");
        assert_eq!(shown("/a/../b/../../c"), "/c");
        assert!(ParsedPath::parse(b"a").is_err() && ParsedPath::parse(b"").is_err());
        assert!(ParsedPath::parse(&[b'/'; PATH_BYTES_MAX + 1]).is_err());
        let (parent, name) = ParsedPath::parse(b"/a/b").unwrap().split().unwrap();
        assert_eq!((parent.to_string(), &name[..]), ("/a".to_owned(), &b"b"[..]));
        assert!(ParsedPath::default().split().is_none());
    }
}
