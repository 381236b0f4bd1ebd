//! Patterns for names and paths: `*`, `?`, `[a-z]` and `{a,b}`.
//!
//! As in shells, `?` and `[…]` match one character, and a byte that is not UTF-8 counts as one character.
//! `globset` parses the pattern, but its own matcher compares bytes, so this crate recompiles its regular
//! expression to match characters.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

use std::borrow::Cow;
use std::iter::repeat_n;

use globset::GlobBuilder;
use regex_automata::meta::Regex;

/// A pattern for a name, or for a path below a directory.
#[derive(Debug, Clone)]
pub struct Pattern {
    text: String,
    regex: Regex,
}

impl Pattern {
    /// Parses a pattern in which `*` and `?` do not match a slash, but `**` does.
    ///
    /// # Errors
    /// Returns a human-readable message if `text` is not a valid pattern.
    pub fn typed(text: &str) -> Result<Pattern, String> {
        Pattern::build(GlobBuilder::new(text).literal_separator(true))
    }

    /// Like [`Pattern::typed`], but case-insensitive.
    pub fn in_any_case(text: &str) -> Result<Pattern, String> {
        Pattern::build(GlobBuilder::new(text).literal_separator(true).case_insensitive(true))
    }

    /// Like [`Pattern::typed`], but `*` and `?` match slashes, too.
    pub fn across_slashes(text: &str) -> Result<Pattern, String> {
        Pattern::build(&GlobBuilder::new(text))
    }

    fn build(builder: &GlobBuilder<'_>) -> Result<Pattern, String> {
        let glob = builder.build().map_err(|error| error.kind().to_string())?;
        let regex = Regex::new(&for_characters(glob.regex()));
        let regex = regex.map_err(|_| "the pattern is too large".to_owned())?;
        Ok(Pattern { text: glob.glob().to_owned(), regex })
    }

    /// Returns the pattern as it was typed.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn matches(&self, name: &[u8]) -> bool {
        self.regex.is_match(&*characters(name))
    }
}

/// Rewrites a regular expression from `globset` so that it matches characters. `globset` turns Unicode off
/// and writes each non-ASCII byte as `\xHH`.
fn for_characters(expression: &str) -> String {
    let mut rest = expression.trim_start_matches("(?-u)").as_bytes();
    // Let `.` match newlines, since names may contain them.
    let mut rewritten = b"(?s)".to_vec();
    let byte_of = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    while !rest.is_empty() {
        let taken = if rest[0] == b'\\' { rest.len().min(2) } else { 1 };
        match rest.strip_prefix(br"\x").and_then(|after| byte_of(after.get(..2)?)) {
            Some(byte) => {
                rewritten.push(byte);
                rest = &rest[4..];
            }
            None => {
                rewritten.extend(&rest[..taken]);
                rest = &rest[taken..];
            }
        }
    }
    String::from_utf8_lossy(&rewritten).into_owned()
}

/// Replaces each byte that is not UTF-8 by one character.
fn characters(name: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(name) {
        return text.into();
    }
    let replaced = |bytes: &[u8]| repeat_n(char::REPLACEMENT_CHARACTER, bytes.len());
    name.utf8_chunks().flat_map(|chunk| chunk.valid().chars().chain(replaced(chunk.invalid()))).collect()
}
