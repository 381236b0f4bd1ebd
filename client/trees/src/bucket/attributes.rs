//! The object metadata that stores the attributes of files (docs/internals/formats.md). `to_object` writes
//! it, and `from_object` reads it.
//!
//! Time, mode and owner use rclone's formats. Attributes that a bucket has no place for are stored in one
//! additional value, the [`Extra`].

use std::collections::BTreeMap;

use eggs_client::{Metadata, file_time};
use eggs_proto::properties::SOURCE_ETAG;
use eggs_proto::{InodeType, Time};
use eggs_s3_core::media_type;
use eggs_s3_core::record::{self, Record, Tags};
use serde::{Deserialize, Serialize};

use crate::xattrs::{self, Xattrs};

pub(super) const FIELDS: [&str; 5] = ["mtime", "mode", "uid", "gid", "crc32"];
/// Metadata key that holds the id of the export that wrote the object.
pub(super) const EXPORT: &str = "export";
pub(super) const EXTRA: &str = "eggsfs";
/// Metadata key that marks an Azure blob as a directory.
pub(super) const FOLDER: &str = "hdi_isfolder";
pub(super) const CONTENT_TYPE: &str = "content-type";
/// The content type that s3fs gives to directory markers.
pub(super) const DIRECTORY_TYPE: &str = "application/x-directory";
const TYPE_BITS: u32 = 0o170_000;

/// File attributes that have no standard place in an object. Stored as JSON in the metadata value `EXTRA`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Extra {
    /// A hash ([`seal`]) of the standard metadata fields, which shows whether another program has changed
    /// them.
    pub seal: String,
    /// The [`fingerprint`] of the file's extended attributes, including attributes that did not fit into the
    /// object.
    pub of: String,
    /// The values of the [`FIELDS`] whose names are already used by the file's own user metadata.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: eggs_cloud::Metadata,
    /// The file's stored S3 properties (its record), without the headers that the object itself carries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<Record>,
    /// A copy of the object's tags, because not every server stores tags.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: Tags,
    /// Whether all `user.*` attributes came from S3 `x-amz-meta-*` headers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub noted: bool,
    /// The other extended attributes, with their values in base64.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub xattrs: BTreeMap<String, String>,
}

/// Returns a hash of the `FIELDS` in `metadata`. The stored hash stops matching when a program such as s3fs
/// changes an object but keeps the metadata that it does not know.
pub(super) fn seal(metadata: &eggs_cloud::Metadata) -> String {
    short_hash(FIELDS.iter().map(|name| metadata.get(*name).map_or(&[][..], String::as_bytes)))
}

pub(super) fn fingerprint(xattrs: &Xattrs) -> String {
    short_hash(xattrs.iter().flat_map(|(name, value)| [&name[..], &value[..]]))
}

fn short_hash<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> String {
    let mut hasher = blake3::Hasher::new();
    for piece in pieces {
        hasher.update(&(piece.len() as u64).to_le_bytes()).update(piece);
    }
    hasher.finalize().to_hex()[..12].to_owned()
}

/// The extended attributes that the object of a file or directory should have.
pub(super) fn xattrs_of(file: &Metadata) -> Xattrs {
    let mut xattrs = xattrs::of(file);
    record::drop_outdated(&mut xattrs, (file.size, file.crc.unwrap_or_default()));
    xattrs.retain(|(name, _)| name != SOURCE_ETAG && !xattrs::is_location_specific(name));
    xattrs
}

pub(super) fn record_in(xattrs: &Xattrs) -> Option<Record> {
    serde_json::from_slice(record::find(xattrs, record::RECORD)?).ok()
}

/// Returns whether `xattr` can grant privileges to a program. Such attributes are never imported from an
/// object.
pub(super) fn is_privilege(xattr: &[u8]) -> bool {
    xattr.starts_with(b"security.")
}

/// Returns the default content type, for an object whose file has no content type.
pub(super) fn usual_type(key: &str, kind: InodeType) -> &'static str {
    if kind == InodeType::Directory { DIRECTORY_TYPE } else { media_type::of_name(key.as_bytes()) }
}

/// Returns the default mode, for a file or directory whose object has no mode.
pub(super) fn usual_mode(kind: InodeType) -> u32 {
    if kind == InodeType::Directory { 0o755 } else { 0o644 }
}

pub(super) fn type_bits(kind: InodeType) -> u32 {
    match kind {
        InodeType::Directory => 0o040_000,
        InodeType::File => 0o100_000,
        InodeType::Symlink => 0o120_000,
    }
}

/// Parses the `mode` metadata. rclone writes a mode in octal, and s3fs in decimal, and only one of the two
/// readings has the type bits of `kind`. Returns `None` for any other value, which must have a different
/// meaning.
pub(super) fn mode(text: &str, kind: InodeType) -> Option<u32> {
    let mut readings =
        [8, 10].into_iter().filter_map(|radix| u16::from_str_radix(text, radix).ok()).map(u32::from);
    readings.find(|mode| mode & TYPE_BITS == type_bits(kind)).map(|mode| mode & !TYPE_BITS)
}

pub(super) fn time(text: &str) -> Option<Time> {
    eggs_s3_core::mtime::parse(text).map(file_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_parses_both_formats_and_rejects_garbage() {
        for text in ["1700000000.5", "1700000000.5000000004", "2023-11-14T22:13:20.5Z"] {
            assert_eq!(time(text), Some(Time(1_700_000_000_500_000_000)), "{text}");
        }
        for text in ["", "soon", "1.é", "99999999999999999999", "1.-5"] {
            assert_eq!(time(text), None, "{text}");
        }
    }

    #[test]
    fn every_mode_is_read_in_octal_and_in_decimal() {
        for kind in [InodeType::File, InodeType::Directory] {
            for bits in 0..=0o7777 {
                let whole = type_bits(kind) | bits;
                assert_eq!(
                    [format!("{whole:o}"), whole.to_string()].map(|text| mode(&text, kind)),
                    [Some(bits); 2]
                );
            }
            assert_eq!(["", "1", "fast", "41471000"].map(|text| mode(text, kind)), [None; 4]);
        }
    }
}
