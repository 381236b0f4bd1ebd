//! Parses and validates bucket addresses as users type them.

use std::fmt;
use std::str::FromStr;

use object_store::path::Path;

use crate::{Error, ErrorKind, Result};

/// Maximum length of an object key in S3 and Google Cloud Storage.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provider {
    S3,
    Azure,
    Google,
}

const SCHEMES: [(&str, Provider); 3] =
    [("s3://", Provider::S3), ("az://", Provider::Azure), ("gs://", Provider::Google)];

/// The address of a bucket: `s3://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `gs://BUCKET/PREFIX`. The prefix
/// is optional.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    pub(crate) provider: Provider,
    pub(crate) bucket: String,
    /// The key prefix, which is either empty or ends with a `/`.
    prefix: String,
}

impl Address {
    /// Returns whether `text` looks like it was intended as a bucket address, even an invalid one such as
    /// `S3://b`, `s3:b` or `s4://b`.
    pub fn is_meant(text: &[u8]) -> bool {
        let (word, rest) = text.split_at(text.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count());
        let is_ours = SCHEMES
            .iter()
            .any(|(scheme, _)| word.eq_ignore_ascii_case(scheme.trim_end_matches("://").as_bytes()));
        !word.is_empty() && rest.starts_with(if is_ours { b":" } else { b"://" })
    }

    pub fn provider(&self) -> Provider {
        self.provider
    }

    /// Returns the last component of the prefix, or the bucket's name if there is no prefix.
    pub fn name(&self) -> &str {
        self.prefix.rsplit('/').find(|name| !name.is_empty()).unwrap_or(&self.bucket)
    }

    /// Returns whether the address has a prefix, as opposed to referring to a whole bucket.
    pub fn has_prefix(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// Returns whether `path`, relative to the prefix, is a valid path for an object.
    pub fn is_valid_path(&self, path: &str) -> bool {
        // Azure turns a backslash into a slash.
        self.is_valid_key(&self.key(path)) && !(self.provider == Provider::Azure && path.contains('\\'))
    }

    /// Returns whether a new object stored at `path` would be listed under exactly that path. Azure may drop
    /// a trailing dot from a name.
    #[doc(hidden)]
    pub fn keeps_path(&self, path: &str) -> bool {
        self.is_valid_path(path) && !(self.provider == Provider::Azure && path.ends_with('.'))
    }

    /// Returns whether the marker object for `directory` would have a valid key. `directory` must be empty or
    /// end with a `/`. The root of a bucket cannot have a marker.
    #[doc(hidden)]
    pub fn can_have_marker(&self, directory: &str) -> bool {
        self.path(directory).is_ok() && self.key(directory).len() <= KEY_BYTES_MAX
    }

    fn is_valid_key(&self, key: &str) -> bool {
        let is_allowed = |c: char| match c {
            // The XML of a listing cannot carry other control characters.
            '\t' | '\n' | '\r' => self.provider == Provider::S3,
            _ => !c.is_ascii_control(),
        };
        key.len() <= KEY_BYTES_MAX
            && key.chars().all(is_allowed)
            && !key.split('/').any(|name| matches!(name, "" | "." | ".."))
    }

    /// Returns the object key for `path`, which is relative to the prefix.
    pub(crate) fn key(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    /// Validates `path` and converts it to an `object_store` path. A path that ends with a `/` refers to a
    /// directory's marker object.
    pub(crate) fn path(&self, path: &str) -> Result<Path> {
        let key = self.key(path);
        if self.is_valid_key(key.strip_suffix('/').unwrap_or(&key)) {
            Ok(crate::raw::path_of(&key))
        } else {
            Err(Error::new(ErrorKind::InvalidKey, "is not a valid object key"))
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        let found =
            SCHEMES.iter().find_map(|&(scheme, provider)| Some((provider, text.strip_prefix(scheme)?)));
        let (provider, rest) = found.ok_or("a bucket address must begin with s3://, az:// or gs://")?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.contains('@') {
            return Err("credentials belong in the environment, not in the address of a bucket".to_owned());
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if !bucket.starts_with(|first: char| first.is_ascii_alphanumeric()) || !bucket.bytes().all(is_allowed)
        {
            return Err(format!("'{}' is not a valid bucket name", bucket.escape_debug()));
        }
        let mut address = Address { provider, bucket: bucket.to_owned(), prefix: String::new() };
        let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
        if !prefix.is_empty() {
            if !address.is_valid_key(prefix) || prefix.contains(|c: char| c.is_ascii_control()) {
                return Err(format!("'{}' is not a valid prefix", prefix.escape_debug()));
            }
            address.prefix = format!("{prefix}/");
        }
        Ok(address)
    }
}

/// Formats the address without a trailing `/`.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme =
            SCHEMES.iter().find(|(_, provider)| *provider == self.provider).map_or("", |(scheme, _)| scheme);
        f.write_str(format!("{scheme}{}/{}", self.bucket, self.prefix).trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalized_and_invalid_ones_rejected() {
        for (typed, shown, name) in
            [("s3://b", "s3://b", "b"), ("az://b/", "az://b", "b"), ("gs://b/x/y z/", "gs://b/x/y z", "y z")]
        {
            let address: Address = typed.parse().unwrap();
            assert_eq!((&address.to_string()[..], address.name()), (shown, name));
        }
        for wrong in
            ["s3://", "s3:///x", "s3://..", "s3://b//x", "s3://b/../x", "s3://b?x", "http://b", "s3://b/\n"]
        {
            assert!(wrong.parse::<Address>().is_err(), "{wrong}");
        }
        assert!(!"s3://id:hidden@b".parse::<Address>().unwrap_err().contains("hidden"));
    }
}
