//! Buckets as people type them.

use std::fmt;
use std::str::FromStr;

use object_store::path::Path;

use crate::{Error, ErrorKind, Result};

/// The longest key of S3 and Google Cloud Storage.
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

/// `s3://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `gs://BUCKET/PREFIX`. The prefix is optional.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    pub(crate) provider: Provider,
    pub(crate) bucket: String,
    /// It is empty, or ends with a `/`.
    prefix: String,
}

impl Address {
    /// Whether a text is meant as an address, valid or not: also `S3://b`, `s3:b` and `s4://b`.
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

    /// The last name of the prefix, or else that of the bucket.
    pub fn name(&self) -> &str {
        self.prefix.rsplit('/').find(|name| !name.is_empty()).unwrap_or(&self.bucket)
    }

    /// False for a whole bucket.
    pub fn has_prefix(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// Whether an object can have this path below the prefix.
    pub fn is_valid_path(&self, path: &str) -> bool {
        // Azure turns a backslash into a slash.
        self.is_valid_key(&self.key(path)) && !(self.provider == Provider::Azure && path.contains('\\'))
    }

    /// Whether a new object would be listed under this path. Azure may drop a dot at the end of a name.
    #[doc(hidden)]
    pub fn keeps_path(&self, path: &str) -> bool {
        self.is_valid_path(path) && !(self.provider == Provider::Azure && path.ends_with('.'))
    }

    /// Whether there is a key for the marker of `directory`, which is empty or ends with a `/`. The top of a bucket has none.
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

    /// The key of a path below the prefix.
    pub(crate) fn key(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    /// A path that ends with a `/` is that of a directory's marker.
    pub(crate) fn path(&self, path: &str) -> Result<Path> {
        let key = self.key(path);
        if self.is_valid_key(key.strip_suffix('/').unwrap_or(&key)) {
            Ok(crate::raw::path_of(&key))
        } else {
            Err(Error::new(ErrorKind::InvalidKey, "is not a valid key of an object"))
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        let found =
            SCHEMES.iter().find_map(|&(scheme, provider)| Some((provider, text.strip_prefix(scheme)?)));
        let (provider, rest) = found.ok_or("a bucket begins with s3://, az:// or gs://")?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.contains('@') {
            return Err("credentials belong in the environment, not in the address of a bucket".to_owned());
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if !bucket.starts_with(|first: char| first.is_ascii_alphanumeric()) || !bucket.bytes().all(is_allowed)
        {
            return Err(format!("'{}' is not a valid name of a bucket", bucket.escape_debug()));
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

/// Without a `/` at its end.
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
    fn addresses_have_one_form() {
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
