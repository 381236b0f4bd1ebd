//! User-supplied paths inside the cluster. They are always absolute and may contain arbitrary bytes.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::str::FromStr;

use eggs_client::{Metadata, Refusal, View};
use eggs_proto::names::{self, NameError};

use crate::{About, Error, Hint, Result};

/// Prefix that marks a path as being in the cluster. `sync` requires it, and the other commands accept it.
pub const IN_CLUSTER: &str = "eggs:";

/// An absolute path inside the cluster: `/`, or `/` and names with `/` between them. Repeated
/// slashes and `.` are dropped; `..` is refused, since its meaning would depend on symlinks.
#[derive(Clone)]
pub struct ClusterPath {
    bytes: Vec<u8>,
    into: bool,
}

impl ClusterPath {
    pub fn parse(typed: &[u8]) -> Result<ClusterPath, String> {
        let (mark, typed) = match typed.strip_prefix(IN_CLUSTER.as_bytes()) {
            Some(path) => (IN_CLUSTER, path),
            None => ("", typed),
        };
        if typed.first() != Some(&b'/') {
            return Err(format!(
                "paths in the cluster are absolute, there is no working directory; try '{mark}/{}'",
                escape(typed.strip_prefix(b"./").unwrap_or(typed))
            ));
        }
        let mut bytes = Vec::with_capacity(typed.len());
        for name in typed.split(|&byte| byte == b'/').filter(|name| !name.is_empty() && *name != b".") {
            if name == b".." {
                return Err("'..' cannot be used in a path in the cluster; give the full path".to_owned());
            }
            // Leave overlong names for the cluster to refuse (exit code 1), because they are not usage
            // errors.
            names::validate(name).or_else(|error| match error {
                NameError::TooLong => Ok(()),
                error => Err(error.to_string()),
            })?;
            bytes.push(b'/');
            bytes.extend_from_slice(name);
        }
        if bytes.is_empty() {
            bytes.push(b'/');
        }
        Ok(ClusterPath { bytes, into: typed.ends_with(b"/") || typed.ends_with(b"/.") })
    }

    pub fn root() -> ClusterPath {
        ClusterPath { bytes: b"/".to_vec(), into: true }
    }

    pub fn typed(typed: &OsStr) -> Result<ClusterPath, String> {
        ClusterPath::parse(typed.as_bytes())
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns whether the path was typed with a trailing `/`, which means that it must be a directory.
    pub fn means_directory(&self) -> bool {
        self.into
    }

    pub fn is_root(&self) -> bool {
        self.bytes == b"/"
    }

    /// Returns the last component, or `None` for the root.
    pub fn name(&self) -> Option<&[u8]> {
        self.components().next_back()
    }

    pub fn components(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.bytes.split(|&byte| byte == b'/').filter(|name| !name.is_empty())
    }

    /// Returns the parent directory. The root is its own parent.
    #[must_use]
    pub fn parent(&self) -> ClusterPath {
        let cut = self.bytes.iter().rposition(|&byte| byte == b'/').unwrap_or(0);
        ClusterPath { bytes: self.bytes[..cut.max(1)].to_vec(), into: false }
    }

    /// Returns the path of `name` in this directory.
    #[must_use]
    pub fn join(&self, name: &[u8]) -> ClusterPath {
        let mut bytes = if self.is_root() { Vec::new() } else { self.bytes.clone() };
        bytes.push(b'/');
        bytes.extend_from_slice(name);
        ClusterPath { bytes, into: false }
    }

    /// Returns whether `self` is `other` or below it.
    pub fn is_within(&self, other: &ClusterPath) -> bool {
        let mut names = self.components();
        other.components().all(|name| names.next() == Some(name))
    }
}

/// Follows links at the end of a path. The target may be missing, but its parent directory must exist.
pub async fn behind_links(view: &View, path: &ClusterPath) -> Result<ClusterPath> {
    match view.real_path(path.as_bytes()).await {
        Ok(real) => ClusterPath::parse(&real).map_err(|error| Error::refused(path, error)),
        Err(error) => Err(Error::of(path, error)),
    }
}

/// Returns the metadata of a path, following links.
pub(crate) async fn stat_behind_links(view: &View, path: &ClusterPath) -> Result<Metadata> {
    let real = behind_links(view, path).await?;
    view.stat(real.as_bytes()).await.about(path)
}

/// Like [`stat_behind_links`], but returns `None` if the path does not exist. This includes dangling links
/// and paths that go through a file.
pub(crate) async fn find_behind_links(view: &View, path: &ClusterPath) -> Result<Option<Metadata>> {
    match stat_behind_links(view, path).await {
        Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => Ok(None),
        found => found.map(Some),
    }
}

/// Returns the path part of `eggs:/path`, for an operand that may be either local or in the cluster.
pub fn marked(typed: &OsStr) -> Option<&[u8]> {
    typed.as_bytes().strip_prefix(IN_CLUSTER.as_bytes()).filter(|path| path.starts_with(b"/"))
}

/// Refuses `eggs:/path` where a local path is expected, unless the working directory contains a directory
/// named `eggs:`.
pub fn check_local(typed: &Path) -> Result {
    if marked(typed.as_os_str()).is_some() && !Path::new(IN_CLUSTER).is_dir() {
        return Err(
            Error::refused(typed.display(), "a local path is expected").with_hint(Hint::CopyWithinCluster)
        );
    }
    Ok(())
}

impl FromStr for ClusterPath {
    type Err = Error;

    fn from_str(text: &str) -> Result<ClusterPath> {
        ClusterPath::parse(text.as_bytes()).map_err(Error::invalid)
    }
}

impl AsRef<[u8]> for ClusterPath {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Paths are equal regardless of how they were typed.
impl PartialEq for ClusterPath {
    fn eq(&self, other: &ClusterPath) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for ClusterPath {}

impl fmt::Display for ClusterPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&self.bytes))
    }
}

impl fmt::Debug for ClusterPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats bytes as human-readable text. Control characters and invalid UTF-8 become `\xHH`.
pub fn escape(bytes: &[u8]) -> String {
    let hex = |byte: &u8| format!("\\x{byte:02x}");
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_control() {
                text.extend(letter.to_string().as_bytes().iter().map(hex));
            } else {
                text.push(letter);
            }
        }
        text.extend(chunk.invalid().iter().map(hex));
    }
    text
}

/// Like [`escape`], but also writes a backslash as `\x5c`, so that different inputs never produce the same
/// text.
pub fn escape_exactly(bytes: &[u8]) -> String {
    bytes.split(|&byte| byte == b'\\').map(escape).collect::<Vec<_>>().join(r"\x5c")
}

/// Reverses [`escape`].
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let byte_of = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    let mut bytes = Vec::with_capacity(text.len());
    while let Some(&first) = text.first() {
        let escaped = text.strip_prefix(br"\x").and_then(|rest| byte_of(rest.get(..2)?));
        bytes.push(escaped.unwrap_or(first));
        text = &text[if escaped.is_some() { 4 } else { 1 }..];
    }
    bytes
}

/// Quotes a path for pasting into a shell. Unprintable paths use the `$'…'` syntax of bash and zsh.
pub fn quoted(path: impl AsRef<[u8]>) -> String {
    let path = path.as_ref();
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-+,:@%".contains(letter);
    match std::str::from_utf8(path) {
        Ok(text) if text.chars().all(plain) => text.to_owned(),
        Ok(text) if !text.contains(char::is_control) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", path.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> ClusterPath {
        ClusterPath::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn paths_are_normalised() {
        for (typed, expected) in
            [("/", "/"), ("//", "/"), ("/a", "/a"), ("/a/", "/a"), ("//a/./b//", "/a/b"), ("/a/.", "/a")]
        {
            assert_eq!(path(typed).to_string(), expected, "{typed}");
        }
        assert!(path("/a/").means_directory());
        assert!(!path("/a").means_directory());
    }

    #[test]
    fn invalid_paths_are_rejected_and_relative_ones_get_a_suggestion() {
        let error = ClusterPath::parse(b"data/x").unwrap_err();
        assert!(error.contains("try '/data/x'"), "{error}");
        let error = ClusterPath::parse(b"./x").unwrap_err();
        assert!(error.contains("try '/x'"), "{error}");
        let error = ClusterPath::parse(b"eggs:x").unwrap_err();
        assert!(error.contains("try 'eggs:/x'"), "{error}");
        assert!(ClusterPath::parse(b"").is_err());
        assert!(ClusterPath::parse(b"/a/../b").is_err());
        assert!(ClusterPath::parse(&[&b"/"[..], &[b'x'; 5000]].concat()).is_ok(), "the cluster refuses it");
        assert!(ClusterPath::parse(b"/a\0b").is_err());
    }

    #[test]
    fn paths_split_into_parent_and_name_and_join_again() {
        assert_eq!(path("/a/b").parent(), path("/a"));
        assert_eq!(path("/a").parent(), path("/"));
        assert_eq!(path("/").parent(), path("/"));
        assert_eq!(path("/a/b").name(), Some(b"b".as_slice()));
        assert_eq!(path("/").name(), None);
        assert_eq!(path("/").join(b"x"), path("/x"));
        assert_eq!(path("/a").join(b"x"), path("/a/x"));
        assert_eq!(path("/a/b/c").components().count(), 3);
    }

    #[test]
    fn is_within_compares_whole_components() {
        assert!(path("/a/b").is_within(&path("/a")));
        assert!(path("/a").is_within(&path("/a")));
        assert!(path("/a").is_within(&path("/")));
        assert!(!path("/ab").is_within(&path("/a")));
    }

    #[test]
    fn quoted_paths_round_trip_through_bash() {
        assert_eq!(quoted("/a/b-c.d"), "/a/b-c.d");
        for path in
            [&b"/\xff\xfea"[..], b"/new\nline", b"/\\x41'\"\t$HOME", br"/\x41", "/é\u{1b}1".as_bytes()]
        {
            let script = format!("printf %s {}", quoted(path));
            let shell = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(shell.stdout, path, "{script}");
        }
        assert_eq!(quoted("/it's"), r"'/it'\''s'");
    }

    #[test]
    fn names_that_are_not_utf8_are_printable() {
        assert_eq!(ClusterPath::parse(b"/a\xff\n").unwrap().to_string(), "/a\\xff\\x0a");
        assert_eq!(escape("grün".as_bytes()), "grün");
        assert_eq!(escape_exactly(b"\n\\x0a"), r"\x0a\x5cx0a");
        assert_eq!(unescape(escape(b"/a\xff\n\\x").as_bytes()), b"/a\xff\n\\x");
    }
}
