//! Buckets are directories, and keys are paths below them (docs/internals/adr/0056).

use bytes::Bytes;

use crate::refusal::{Result, refuse};

/// The directory for unfinished multipart uploads. No key may contain this name, and listings omit it.
pub const UPLOADS: &str = eggs_proto::names::UPLOADS;
/// Suffix for the file name of object `a` when a directory `a` also exists. These bytes never occur in text,
/// and the name sorts right after `a`.
const BESIDE: &[u8] = b"\x01\xff";
pub(crate) const NAME_BYTES_MAX: usize = 255;
pub(crate) const KEY_BYTES_MAX: usize = 1024;
/// Separator between a bucket name and a snapshot name.
const AT: &str = "--at--";

/// The path of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    /// The directories along the path.
    pub directories: Vec<Bytes>,
    /// The file name, or `None` if the key ends with a slash and the last directory is the object.
    pub file: Option<Bytes>,
}

impl Key {
    /// Parses a key. Leading slashes are dropped, as in MinIO.
    pub fn parse(key: &str) -> Result<Key> {
        let key = key.trim_start_matches('/');
        let (directories, file) = split(key)?;
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            refuse!(KeyTooLongError, "a key must have 1 to {KEY_BYTES_MAX} bytes");
        }
        Ok(Key { directories, file: (!file.is_empty()).then(|| name(file)).transpose()? })
    }
}

/// Removes the slashes at the start of the key in the encoded path `/BUCKET/KEY`. Returns `None` if there are
/// none, or if nothing would remain of the key, because the request would then be for the bucket itself.
pub fn without_leading_slashes(path: &str) -> Option<String> {
    let (bucket, key) = path.strip_prefix('/')?.split_once('/')?;
    let mut rest = key;
    while let Some(shorter) = ["/", "%2F", "%2f"].into_iter().find_map(|slash| rest.strip_prefix(slash)) {
        rest = shorter;
    }
    (is_bucket(bucket) && rest.len() < key.len() && !rest.is_empty()).then(|| format!("/{bucket}/{rest}"))
}

/// Splits a key or prefix into its directories and the text after its last slash.
pub fn split(key: &str) -> Result<(Vec<Bytes>, &str)> {
    match key.rsplit_once('/') {
        Some((directories, rest)) => Ok((directories.split('/').map(name).collect::<Result<_>>()?, rest)),
        None => Ok((Vec::new(), key)),
    }
}

fn name(text: &str) -> Result<Bytes> {
    if !is_name(text) {
        refuse!(
            InvalidArgument,
            "keys are paths: each name between slashes must be 1 to {NAME_BYTES_MAX} bytes long, must not contain the bytes 0x00 or 0x01, and must not be ., .. or {UPLOADS}"
        );
    }
    Ok(Bytes::copy_from_slice(text.as_bytes()))
}

fn is_name(text: &str) -> bool {
    !matches!(text, "" | "." | ".." | UPLOADS)
        && text.len() <= NAME_BYTES_MAX
        && !text.contains(['\0', '\x01'])
}

/// Returns the file name for an object whose own name is taken by a directory, or `None` if it would be too
/// long.
pub fn beside(name: &[u8]) -> Option<Bytes> {
    (name.len() + BESIDE.len() <= NAME_BYTES_MAX).then(|| [name, BESIDE].concat().into())
}

/// Returns whether a name is the alternative file name that [`beside`] gives an object whose own name is
/// taken by a directory.
pub fn is_beside(name: &[u8]) -> bool {
    name.ends_with(BESIDE)
}

/// Returns the text that a name adds to its directory's key, or `None` if no key maps to the name.
pub fn of_name(name: &[u8], is_file: bool) -> Option<&str> {
    let name = name.strip_suffix(BESIDE).filter(|_| is_file).unwrap_or(name);
    std::str::from_utf8(name).ok().filter(|text| is_name(text))
}

/// Whether a parser of XML 1.0 returns this text unchanged.
pub fn fits_xml(text: &str) -> bool {
    !text.contains(|c| matches!(c, '\0'..='\x08' | '\x0b'..='\x1f' | '\u{fffe}' | '\u{ffff}'))
}

/// Splits a bucket name into the directory name and the snapshot to read from.
pub fn bucket(name: &str) -> (&str, Option<&str>) {
    name.split_once(AT).map_or((name, None), |(directory, snapshot)| (directory, Some(snapshot)))
}

/// Returns whether a directory with this name is a bucket. S3 clients send no other names. New buckets have
/// stricter rules.
pub fn is_bucket(name: &str) -> bool {
    is_name(name) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_escape_their_bucket() {
        let key = Key::parse("a/b c/.d").unwrap();
        assert_eq!((key.directories, key.file), (vec!["a".into(), "b c".into()], Some(".d".into())));
        assert_eq!(Key::parse("a/").unwrap(), Key { directories: vec!["a".into()], file: None });
        let long_name = "x".repeat(256);
        let long_key = "x/".repeat(513);
        for wrong in
            ["", "/", "/../a", "a//b", "..", "a/../b", "./a", "a\0", ".eggs-uploads/1", &long_name, &long_key]
        {
            assert!(Key::parse(wrong).is_err(), "{wrong:?}");
        }
        assert!(
            ["a", "My_data.1"].into_iter().all(is_bucket) && !["", "..", "a b"].into_iter().any(is_bucket)
        );
    }

    #[test]
    fn object_with_the_name_of_a_directory_keeps_its_key() {
        let name = beside(b"a").unwrap();
        assert_eq!((of_name(&name, true), of_name(&name, false)), (Some("a"), None));
        assert_eq!((beside(&[b'x'; 254]), of_name(b"\xe9", true)), (None, None));
    }
}
