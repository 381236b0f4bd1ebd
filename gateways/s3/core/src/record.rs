//! The S3 object metadata that is stored in the extended attributes of a file or directory
//! (docs/internals/formats.md).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use eggs_proto::properties::{self, NOTED};
pub use eggs_proto::properties::{RECORD, TAGS, USER, Xattrs};
use serde::{Deserialize, Serialize};

use crate::refusal::{Result, refuse};

/// Marks a directory that exists only for the keys below it, and is removed with the last of them.
pub const IMPLIED: &str = "eggs.s3.implied";
/// The value of [`IMPLIED`] for a directory that was not created through S3, and that S3 has emptied. Such a
/// directory is not an object either, but it is never removed with its last key.
pub const KEPT: &str = "kept";

/// The request headers that are stored with an object.
pub const HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
/// Limits on the combined size of names and values: first for user metadata, as in S3, and then for the
/// stored headers.
const METADATA_BYTES_MAX: usize = 2 << 10;
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Maximum number of runs of equally sized parts. An object with more runs does not store its part sizes,
/// because a file's attributes are limited to 64 KiB.
const RUNS_MAX: usize = 1000;
/// Part checksums are not stored if there are more than this, because every listing carries them.
const PART_SUMS_MAX: usize = 100;

pub type Tags = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    pub const ALL: [Algorithm; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64nvme, Self::Sha1, Self::Sha256];

    /// Returns the name of the header or trailer that carries such a checksum.
    pub fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    pub fn name(self) -> String {
        self.header().trim_start_matches("x-amz-checksum-").to_ascii_uppercase()
    }

    pub fn parse(name: &str) -> Result<Algorithm> {
        match Self::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name)) {
            Some(known) => Ok(known),
            None => refuse!(InvalidRequest, "the checksum algorithm {name} is not supported"),
        }
    }
}

/// A checksum in base64. A checksum of part checksums ends with a dash and the number of parts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum(pub Algorithm, pub String);

impl Sum {
    pub fn kind(&self) -> &'static str {
        if self.1.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" }
    }
}

/// The record format version, which determines how [`properties::drop_notes`] finds an object's S3 metadata
/// attributes (notes). A record written by 0.3.0 has no version, and its object has no [`NOTED`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordFormatVersion(Option<u8>);

impl RecordFormatVersion {
    fn missing() -> RecordFormatVersion {
        RecordFormatVersion(None)
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_missing(&self) -> bool {
        self.0.is_none()
    }
}

impl Default for RecordFormatVersion {
    fn default() -> RecordFormatVersion {
        RecordFormatVersion(Some(1))
    }
}

/// The S3 metadata of an object, part or upload, beyond what the file itself provides. The record is stored
/// as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The size and CRC of the contents that the record describes. They are needed because mounts of version
    /// 0.3.0 keep the record when the contents change.
    pub of: (u64, u32),
    /// The ETag, without quotes.
    pub etag: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sum: Option<Sum>,
    /// The part sizes, run-length encoded: each entry has a size and the number of consecutive parts with
    /// that size.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<(u64, u32)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub part_sums: Vec<String>,
    /// For an object, the upload that created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload: Option<String>,
    /// For a part that shares another file's bytes, that file and the offset in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<(u64, u64)>,
    /// For a copied part, whether the finished object must not be readable by the users who could normally
    /// read a new key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
    /// For an upload, its key. An upload's `sum` holds the checksum type instead of a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// For an upload, the lock that its object gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<crate::lock::RequestedObjectLock>,
    /// Whether the upload has set the file's modification time. Up to 0.5.0, `x-amz-meta-mtime` was only
    /// stored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_dated: bool,
    /// The format version. This must stay the last field, because shards find it without parsing the JSON.
    #[serde(
        rename = "v",
        default = "RecordFormatVersion::missing",
        skip_serializing_if = "RecordFormatVersion::is_missing"
    )]
    pub version: RecordFormatVersion,
}

impl Record {
    /// Creates a record with the headers of a request. `header` looks up a header by name.
    pub fn with_headers<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Result<Record> {
        let mut headers = BTreeMap::new();
        for (name, value) in HEADERS.into_iter().filter_map(|name| Some((name, header(name)?))) {
            let mut value = value.to_owned();
            // `aws-chunked` describes the request, not the object.
            if name == "content-encoding" && value.contains("aws-chunked") {
                let others = value.split(',').map(str::trim).filter(|coding| *coding != "aws-chunked");
                value = others.collect::<Vec<_>>().join(", ");
            }
            headers.extend((!value.is_empty()).then(|| (name.to_owned(), value)));
        }
        if headers.values().map(String::len).sum::<usize>() > HEADER_BYTES_MAX {
            refuse!(
                RequestHeaderSectionTooLarge,
                "an object can store at most {HEADER_BYTES_MAX} bytes of headers"
            );
        }
        Ok(Record { headers, ..Record::default() })
    }

    /// Returns the record of an inode whose contents have this size and CRC. If no stored record matches, the
    /// generated ETag contains a dash, so that clients do not mistake it for an MD5.
    pub fn read(xattrs: &Xattrs, inode: u64, of: (u64, u32)) -> Record {
        let stored: Record =
            find(xattrs, RECORD).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
        if stored.of == of
            && !stored.etag.is_empty()
            && stored.etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        {
            return stored;
        }
        let etag = match of {
            (0, _) => "d41d8cd98f00b204e9800998ecf8427e".to_owned(),
            (_, crc) => format!("{inode:016x}{crc:016x}-1"),
        };
        let version = if stored.of == of { stored.version } else { RecordFormatVersion::default() };
        Record { of, etag, headers: stored.headers, version, ..Record::default() }
    }

    pub fn to_xattr(&self) -> (Bytes, Bytes) {
        (RECORD.into(), serde_json::to_vec(self).unwrap_or_default().into())
    }

    pub fn set_parts(&mut self, sizes: &[u64], sums: Vec<String>) {
        let runs = sizes.chunk_by(u64::eq).map(|run| (run[0], run.len() as u32)).collect::<Vec<_>>();
        self.parts = if runs.len() <= RUNS_MAX { runs } else { Vec::new() };
        self.part_sums = if sums.len() <= PART_SUMS_MAX { sums } else { Vec::new() };
    }

    /// Returns the byte ranges of the object's parts. The list is empty if the object was uploaded in one
    /// request, or if the sizes were not kept.
    pub fn part_ranges(&self) -> Vec<Range<u64>> {
        let sizes = self.parts.iter().flat_map(|&(size, count)| (0..count).map(move |_| size));
        let range = |end: &mut u64, size| {
            let start = std::mem::replace(end, end.checked_add(size).filter(|end| *end <= self.of.0)?);
            Some(start..*end)
        };
        sizes.take(crate::parts::NUMBER_MAX as usize).scan(0, range).collect()
    }
}

pub fn find<'a>(xattrs: &'a Xattrs, name: &str) -> Option<&'a Bytes> {
    xattrs.iter().find(|(known, _)| known == name).map(|(_, value)| value)
}

/// Whether a directory with these attributes exists only for the keys below it, and is removed with the last.
pub fn is_removed_with_keys(xattrs: &Xattrs) -> bool {
    find(xattrs, IMPLIED).is_some_and(|value| value != KEPT) && find(xattrs, RECORD).is_none()
}

/// Removes the S3 metadata attributes (notes) if they do not describe a file with this size and CRC. The
/// headers are kept, because 0.3.0 served them.
pub fn drop_outdated(xattrs: &mut Xattrs, of: (u64, u32)) {
    let stored = find(xattrs, RECORD).and_then(|json| serde_json::from_slice::<Record>(json).ok());
    let Some(Record { headers, .. }) = stored.filter(|stored| stored.of != of) else { return };
    properties::drop_notes(xattrs);
    if !headers.is_empty() {
        xattrs.push(Record { of, headers, ..Record::default() }.to_xattr());
        xattrs.sort();
    }
}

/// Whether [`user_xattrs`] makes attributes of this name.
pub fn is_metadata(name: &[u8]) -> bool {
    name.starts_with(USER.as_bytes()) || name == NOTED.as_bytes()
}

/// Whether this is a `user.*` attribute that cannot be sent as a header.
pub fn is_hidden_metadata(xattr: &(Bytes, Bytes)) -> bool {
    metadata(&vec![xattr.clone()]).1 > 0
}

/// Returns the attributes for a request's `x-amz-meta-*` headers, whose names are passed without that prefix.
pub fn user_xattrs(metadata: impl IntoIterator<Item = (String, String)>) -> Result<Xattrs> {
    let mut xattrs = metadata
        .into_iter()
        .map(|(name, value)| (format!("{USER}{name}").into(), value.into()))
        .collect::<Xattrs>();
    let bytes: usize = xattrs.iter().map(|(name, value)| name.len() - USER.len() + value.len()).sum();
    if bytes > METADATA_BYTES_MAX || xattrs.iter().any(|(name, _)| name.len() > crate::key::NAME_BYTES_MAX) {
        refuse!(
            MetadataTooLarge,
            "metadata may have at most {METADATA_BYTES_MAX} bytes, and each name at most 250"
        );
    }
    xattrs.extend(properties::noted(&xattrs));
    Ok(xattrs)
}

/// Returns an object's metadata, and the number of `user.*` attributes that cannot be sent as headers.
pub fn metadata(xattrs: &Xattrs) -> (Vec<(String, String)>, usize) {
    let mut shown = Vec::new();
    let mut missing = 0;
    let mut remaining = METADATA_BYTES_MAX;
    for (name, value) in xattrs.iter().filter(|(name, _)| name != properties::SOURCE_ETAG) {
        let Some(name) = name.strip_prefix(USER.as_bytes()) else { continue };
        let is_token = !name.is_empty()
            && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte));
        let text = std::str::from_utf8(value)
            .ok()
            .filter(|text| is_token && !text.contains(|c: char| c != '\t' && c.is_ascii_control()));
        match text.zip(remaining.checked_sub(name.len() + value.len())) {
            Some((text, left)) => {
                remaining = left;
                shown.push((String::from_utf8_lossy(name).to_ascii_lowercase(), text.to_owned()));
            }
            None => missing += 1,
        }
    }
    (shown, missing)
}

/// Returns the attribute that stores these tags. At most `count_max` tags are allowed.
pub fn tags_xattr(given: Vec<(String, String)>, count_max: usize) -> Result<(Bytes, Bytes)> {
    let count = given.len();
    let tags = Tags::from_iter(given);
    let fits = |text: &String, max| text.chars().count() <= max && crate::key::fits_xml(text);
    if count > count_max.min(tags.len())
        || !tags.iter().all(|(key, value)| !key.is_empty() && fits(key, 128) && fits(value, 256))
    {
        refuse!(
            InvalidTag,
            "at most {count_max} tags are allowed, with different keys of 1 to 128 characters and values of up to 256"
        );
    }
    Ok((TAGS.into(), serde_json::to_vec(&tags).unwrap_or_default().into()))
}

pub fn tags(xattrs: &Xattrs) -> Tags {
    find(xattrs, TAGS).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_etag_and_checksums_apply_only_while_contents_are_unchanged() {
        let header = |name: &str| (name == "content-encoding").then_some("gzip,aws-chunked");
        let sum = Some(Sum(Algorithm::Crc32c, "AAAA".to_owned()));
        let mut record =
            Record { of: (12, 7), etag: "abc-3".to_owned(), sum, ..Record::with_headers(header).unwrap() };
        record.set_parts(&[5, 5, 2], Vec::new());
        let xattrs = vec![record.to_xattr()];
        let golden = r#"{"of":[12,7],"etag":"abc-3","headers":{"content-encoding":"gzip"},"sum":["crc32c","AAAA"],"parts":[[5,2],[2,1]],"v":1}"#;
        assert_eq!(xattrs[0].1, golden);
        assert_eq!(Record::read(&xattrs, 1, (12, 7)).part_ranges(), [0..5, 5..10, 10..12]);
        let etag = "00000000000000010000000000000008-1".to_owned();
        assert_eq!(
            Record::read(&xattrs, 1, (12, 8)),
            Record { of: (12, 8), etag, headers: record.headers, ..Record::default() }
        );
    }

    #[test]
    fn metadata_is_dropped_when_contents_change() {
        let mut xattrs = user_xattrs([("iv".to_owned(), "1".to_owned())]).unwrap();
        xattrs.push(Record { of: (12, 7), ..Record::default() }.to_xattr());
        drop_outdated(&mut xattrs, (12, 7));
        assert_eq!(metadata(&xattrs).0.len(), 1);
        drop_outdated(&mut xattrs, (12, 8));
        assert_eq!(xattrs, []);
    }

    #[test]
    fn well_known_client_xattrs_are_dropped_only_from_objects_written_by_0_3_0() {
        let older = vec![(RECORD.into(), r#"{"of":[1,2],"etag":"a"}"#.into())];
        for (record, kept) in [
            (Record::default(), 1),
            (Record::read(&Xattrs::new(), 1, (1, 2)), 1),
            (Record::read(&older, 1, (1, 2)), 0),
        ] {
            let mut xattrs = vec![record.to_xattr(), ("user.md5".into(), "1".into())];
            properties::drop_notes(&mut xattrs);
            assert_eq!(xattrs.len(), kept, "{record:?}");
        }
    }

    #[test]
    fn a_forged_record_has_no_parts_beyond_its_file() {
        let record = Record { of: (9, 0), parts: vec![(4, u32::MAX), (u64::MAX, 1)], ..Record::default() };
        assert_eq!(record.part_ranges(), [0..4, 4..8]);
    }

    #[test]
    fn only_attributes_that_fit_a_header_are_metadata() {
        let all: [(&str, &[u8]); 5] = [
            ("user.A", b"1"),
            ("user.a b", b"2"),
            ("user.c", b"\xff"),
            ("user.d", b"\r\n"),
            ("trusted.e", b"3"),
        ];
        let xattrs = all.map(|(name, value)| (name.into(), value.into())).to_vec();
        assert_eq!(metadata(&xattrs), (vec![("a".to_owned(), "1".to_owned())], 3));
        assert!(user_xattrs([("a".to_owned(), "x".repeat(METADATA_BYTES_MAX))]).is_err());
    }

    #[test]
    fn tags_have_limits() {
        let tag = |key: &str| (key.to_owned(), "v".to_owned());
        assert_eq!(tags(&vec![tags_xattr(vec![tag("a")], 1).unwrap()]), Tags::from([tag("a")]));
        for wrong in [vec![tag("a"), tag("a")], vec![tag("")], vec![tag("a"), tag("b"), tag("c")]] {
            assert!(tags_xattr(wrong, 2).is_err());
        }
    }
}
