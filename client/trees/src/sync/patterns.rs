//! The patterns that select what a sync leaves out.
//!
//! rsync, restic and git each have their own spellings. A pattern always has its literal meaning, and other
//! spellings only add meanings to it.

pub(super) mod list;
pub(crate) mod prefixes;
pub(super) mod set;

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use eggs_glob::Pattern;
use unicode_normalization::UnicodeNormalization as _;

use crate::path::IN_CLUSTER;
use crate::{Error, Result};

/// The POSIX character classes that patterns can use, each with its ASCII characters.
const CLASSES: [(&str, &str); 7] = [
    ("[:alnum:]", "0-9A-Za-z"),
    ("[:alpha:]", "A-Za-z"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:space:]", " \t\n\r"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9A-Fa-f"),
];

/// A pattern such as `*.tmp`, created with `parse`. A pattern that ends with a `/` matches only directories.
/// A pattern that contains another `/` matches the path relative to the source, and any other pattern matches
/// names.
///
/// A path can also begin with `./`, or with the name or path of the source or the destination. If either of
/// them contains an entry with that name or path, the pattern excludes what is below that entry, and its
/// other meaning only prevents removal. Blanks are part of the pattern.
#[derive(Debug, Clone)]
pub struct SyncPattern {
    text: String,
    meanings: Vec<PatternMeaning>,
    /// Whether the pattern cancels the exclusions that come before it.
    is_exception: bool,
    /// The name of the list that the pattern was read from.
    list: Option<Arc<str>>,
    has_matched: Arc<AtomicBool>,
}

/// One way to read a pattern.
#[derive(Debug, Clone)]
struct PatternMeaning {
    matcher: PatternMatcher,
    /// The pattern as a normalized path, which keeps a leading slash.
    path: String,
    of_path: bool,
    of_directories: bool,
}

#[derive(Debug, Clone)]
enum PatternMatcher {
    /// A pattern without special characters, which needs no regular expression.
    Literal(String),
    Glob(Pattern),
}

impl FromStr for SyncPattern {
    type Err = Error;

    fn from_str(text: &str) -> Result<SyncPattern> {
        let mut meanings = vec![PatternMeaning::parse(text)?];
        meanings.extend(other_spellings(text).iter().filter_map(|other| PatternMeaning::parse(other).ok()));
        let text = text.to_owned();
        Ok(SyncPattern { text, meanings, is_exception: false, list: None, has_matched: Arc::default() })
    }
}

/// Returns the patterns that `text` may stand for, besides itself.
fn other_spellings(text: &str) -> Vec<String> {
    let mut spellings: Vec<String> = Vec::new();
    // In brackets, a decomposed letter would also match its base letter.
    if !text.contains('[') {
        spellings.extend([text.nfc().collect(), text.nfd().collect()]);
    }
    // Names can contain commas, so only a list of extensions is unambiguous enough to be split.
    let parts = text.split(", ").flat_map(|part| part.split(','));
    if parts.clone().all(|part| part.starts_with("*.")) && !text.contains(['{', '[']) {
        spellings.extend(parts.map(str::to_owned));
    }
    // rsync's spelling for a directory and everything in it.
    if let Some(directory) = text.strip_suffix("/***") {
        let depth = if directory.contains('/') { "" } else { "**/" };
        spellings.extend([format!("{directory}/"), format!("{depth}{directory}/**")]);
    }
    spellings.extend(text.strip_prefix(IN_CLUSTER).filter(|path| path.starts_with('/')).map(str::to_owned));
    spellings.retain(|spelling| spelling != text);
    spellings.dedup();
    spellings
}

/// Removes `.` components, and repeated and trailing slashes.
fn normalized(path: &str) -> String {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    let root = if path.starts_with('/') { "/" } else { "" };
    format!("{root}{}", names.join("/"))
}

impl PatternMeaning {
    fn parse(text: &str) -> Result<PatternMeaning> {
        let path = normalized(text);
        let glob = path.trim_start_matches('/').to_owned();
        let glob = CLASSES.iter().fold(glob, |glob, (class, letters)| {
            // A class is only a class inside brackets.
            if glob.find('[') == glob.find(class) { glob } else { glob.replace(class, letters) }
        });
        // The replacement character matches any byte that is not UTF-8.
        let matcher = if glob.contains(['*', '?', '[', ']', '{', '}', '\\', char::REPLACEMENT_CHARACTER]) {
            PatternMatcher::Glob(Pattern::typed(&glob).map_err(Error::invalid)?)
        } else {
            PatternMatcher::Literal(glob)
        };
        Ok(PatternMeaning {
            matcher,
            path,
            of_path: text.trim_end_matches('/').contains('/'),
            of_directories: text.ends_with('/'),
        })
    }
}

impl SyncPattern {
    fn advice(&self) -> &'static str {
        let text = self.text.trim_end_matches('/');
        if self.text.trim() != self.text {
            "; the blanks or line endings around it are part of the pattern"
        } else if text.contains(',') && !text.contains('{') {
            "; a comma does not separate patterns, so give each one separately"
        } else if text.contains('/') && !text.starts_with("**") {
            "; a path starts at the top of the source, unless it begins with **/"
        } else {
            ""
        }
    }
}

/// Returns a warning for each pattern that has matched nothing. The patterns of a list share one warning.
pub(super) fn unmatched<'a>(patterns: impl Iterator<Item = &'a SyncPattern>) -> Vec<Error> {
    let mut warnings = Vec::new();
    let mut lists = BTreeMap::<&str, Vec<String>>::new();
    for pattern in patterns.filter(|pattern| !pattern.has_matched.load(Relaxed)) {
        let quoted = format!("'{}'", pattern.text);
        match &pattern.list {
            Some(list) => lists.entry(list).or_default().push(quoted),
            None => {
                let why = format!("the pattern {quoted} matched nothing{}", pattern.advice());
                warnings.push(Error::refused("", why));
            }
        }
    }
    for (list, quoted) in lists {
        warnings.push(Error::refused(list, format!("these patterns matched nothing: {}", quoted.join(", "))));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::SyncOptions;

    #[test]
    fn spellings_of_other_programs_are_understood() {
        for (text, directory, is_excluded) in [
            ("./cache", "cache", true),
            ("./cache/", "cache", true),
            ("./cache", "a/cache", false),
            ("cache/", "a/cache", true),
            ("a//./cache", "a/cache", true),
            ("a/cache", "b/a/cache", false),
            ("**/a/cache", "b/a/cache", true),
            ("cache/***", "cache", true),
            ("cache/***", "a/cache", true),
            ("/cache/***", "a/cache", false),
            ("cache ", "cache", false),
            ("* ", "cache", false),
            ("*.tmp ", "a.tmp", false),
            ("Icon\r", "Icon", false),
            ("Icon\r", "Icon\r", true),
            ("cache ", "cache ", true),
            ("*.tmp, *.log", "a.log", true),
            ("*,v", "a", false),
            ("Smith, John", "John", false),
            ("Smith, John", "Smith, John", true),
            ("log[[:digit:]]", "log7", true),
            ("caf\u{e9}", "cafe\u{301}", true),
            ("[\u{e4}]*", "ab", false),
            ("", "a", false),
            (".", "a", false),
        ] {
            let options = SyncOptions::new().exclude(text.parse().unwrap());
            assert_eq!(options.leaves_out_path(Path::new(directory)), is_excluded, "{text:?}, {directory:?}");
        }
    }
}
