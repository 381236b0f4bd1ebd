//! Reads the attributes of a file or directory from an object, which EggsFS or another program has written.

use bytes::Bytes;
use data_encoding::BASE64;
use eggs_client::{Metadata, NewAttributes, file_time};
use eggs_cloud::{ErrorKind, Object};
use eggs_proto::acl::{self, PosixAcl};
use eggs_proto::limits::XATTR_BYTES_MAX;
use eggs_proto::properties::{self, SOURCE_ETAG, TAGS, USER};
use eggs_proto::{InodeType, Time};
use eggs_s3_core::record::{self, Algorithm, Record, Sum, Tags};

use super::BucketSyncJob;
use super::attributes::{self, CONTENT_TYPE, DIRECTORY_TYPE, EXPORT, EXTRA, Extra, FIELDS, FOLDER};
use crate::xattrs::{self, Xattrs};
use crate::{NotKept, Result};

const XATTR_NAME_BYTES_MAX: usize = 255;
/// The content types that servers report for an object that was stored without a type.
const UNKNOWN_TYPES: [&str; 3] = ["application/octet-stream", "binary/octet-stream", "blob"];

/// The attributes that an object states for its file or directory.
pub(super) struct ObjectAttributes {
    pub object: Object,
    kind: InodeType,
    /// Whether EggsFS wrote the object, and no other program has changed it since.
    pub is_ours: bool,
    pub extra: Extra,
    /// The permission bits, without the mask of an ACL applied.
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mtime: Option<Time>,
    /// The CRC of the contents. Any program may use the metadata name `crc32`, so this is set only if
    /// `is_ours`.
    pub crc: Option<u32>,
    /// The object's tags, or `None` if the server refuses to return them.
    tags: Option<Tags>,
    usual_type: &'static str,
}

/// The attributes that a file or directory gets from its object.
pub(super) struct ImportedAttributes {
    pub attributes: NewAttributes,
    pub xattrs: Xattrs,
    pub lacks: NotKept,
}

impl ObjectAttributes {
    pub fn of(object: Object, key: &str, kind: InodeType) -> ObjectAttributes {
        let metadata = &object.metadata;
        let extra: Option<Extra> = metadata.get(EXTRA).and_then(|json| serde_json::from_str(json).ok());
        let is_ours = extra
            .as_ref()
            .map_or_else(|| has_only_fields(metadata), |extra| extra.seal == attributes::seal(metadata));
        let extra = extra
            .unwrap_or_else(|| Extra { of: attributes::fingerprint(&Xattrs::new()), ..Extra::default() });
        let field = |name: &str| extra.fields.get(name).filter(|_| is_ours).or_else(|| metadata.get(name));
        // s3fs writes the mode of a new directory without type bits.
        let is_of_s3fs =
            object.headers.get(CONTENT_TYPE).is_some_and(|stated| stated.starts_with(DIRECTORY_TYPE));
        let bare_mode = |text: &str| text.parse().ok().filter(|mode| is_of_s3fs && *mode <= 0o7777);
        let mode = field("mode").and_then(|text| attributes::mode(text, kind).or_else(|| bare_mode(text)));
        // Use `uid` and `gid` only together with a mode. On its own, `uid` may be the user id of some
        // application.
        let id = |name| mode.and(field(name)?.parse().ok());
        ObjectAttributes {
            kind,
            is_ours,
            mode,
            uid: id("uid"),
            gid: id("gid"),
            mtime: field("mtime").and_then(|text| attributes::time(text)),
            crc: field("crc32").filter(|_| is_ours).and_then(|text| u32::from_str_radix(text, 16).ok()),
            tags: Some(extra.tags.clone()),
            usual_type: attributes::usual_type(key, kind),
            extra,
            object,
        }
    }

    /// Fetches the object's tags, if it has any.
    pub async fn with_tags(mut self, job: &BucketSyncJob, key: &str) -> Result<ObjectAttributes> {
        if self.object.has_tags {
            match job.bucket.tags(key).await {
                Ok(tags) => self.tags = Some(tags),
                Err(error) if error.kind() == ErrorKind::Away => return Err(job.read_failure(key, &error)),
                Err(_) => self.tags = self.tags.filter(|tags| !tags.is_empty()),
            }
        }
        Ok(self)
    }

    /// Returns whether `xattrs` hold the object's tags. Tags that could not be read count as the same.
    fn has_tags_of(&self, xattrs: &Xattrs) -> bool {
        let stored = record::find(xattrs, TAGS).and_then(|json| serde_json::from_slice::<Tags>(json).ok());
        self.tags.as_ref().is_none_or(|tags| *tags == stored.unwrap_or_default())
    }

    fn tags_xattr(&self) -> Option<(Bytes, Bytes)> {
        let tags = self.tags.as_ref().filter(|tags| !tags.is_empty())?;
        Some((TAGS.into(), serde_json::to_vec(tags).unwrap_or_default().into()))
    }

    /// Returns the extended attributes of the file that the object was exported from, but with the object's
    /// tags if those were changed in the bucket.
    fn xattrs_of_original(&self, original: &Metadata) -> Xattrs {
        let mut xattrs = attributes::xattrs_of(original);
        if self.object.has_tags && !self.has_tags_of(&xattrs) {
            xattrs.retain(|(name, _)| name != TAGS);
            xattrs.extend(self.tags_xattr());
        }
        xattrs
    }

    pub fn file_mtime(&self) -> Time {
        self.mtime.unwrap_or_else(|| file_time(self.object.modified))
    }

    /// Computes the attributes for the imported file or directory. `crc` is the CRC of the contents.
    /// `existing` is a file that already has these contents, and keeps the attributes that the object does
    /// not state.
    pub fn imported(&self, job: &BucketSyncJob, crc: u32, existing: Option<&Metadata>) -> ImportedAttributes {
        let (mut xattrs, has_all) = match existing.filter(|existing| self.may_be_copy_of(existing)) {
            Some(original) => (self.xattrs_of_original(original), true),
            None => self.xattrs(crc),
        };
        let usual = existing.map_or_else(
            || job.run.client().own_attributes(attributes::usual_mode(self.kind)),
            |&Metadata { mode, uid, gid, .. }| NewAttributes { mode, uid, gid, mtime: None },
        );
        let mut mode = self.mode.unwrap_or(usual.mode);
        if self.mode.is_none() {
            xattrs.retain(|(name, _)| !acl::is_acl(name));
            xattrs.extend(existing.into_iter().flat_map(xattrs::of).filter(|(name, _)| acl::is_acl(name)));
        }
        if let Some((name, value)) = xattrs.iter_mut().find(|(name, _)| name == acl::ACCESS) {
            let with_mask = PosixAcl::parse(value).map_or(mode, |acl| acl.applied_to(mode));
            if self.is_ours && acl::mode_without(value, with_mask) == mode {
                mode = with_mask;
            }
            *value = acl::current(name, value, mode);
        }
        xattrs.sort_unstable();
        let uid = self.uid.unwrap_or(usual.uid);
        let gid = self.gid.unwrap_or(usual.gid);
        let mut attributes = NewAttributes { mode, uid, gid, mtime: None };
        if self.kind != InodeType::Directory {
            // An object must never make a program run as its owner, so clear setuid and setgid unless the
            // file already has exactly these attributes.
            attributes.mode &= if attributes == usual { 0o7777 } else { 0o1777 };
            attributes.mtime = Some(self.file_mtime().0);
        }
        let lacks = NotKept {
            xattrs: (!has_all).into(),
            access: (attributes.mode != mode).into(),
            ..NotKept::default()
        };
        ImportedAttributes { attributes, xattrs, lacks }
    }

    /// Returns whether the object may have been exported from `file`. A restore over the original must not
    /// remove attributes that did not fit into the object, or that 0.3.0 did not send.
    fn may_be_copy_of(&self, file: &Metadata) -> bool {
        let is_imported = record::find(&file.xattrs, SOURCE_ETAG).is_some();
        let may_be_older = self.extra.seal.is_empty() && !is_imported;
        self.is_ours
            && (may_be_older || self.extra.of == attributes::fingerprint(&attributes::xattrs_of(file)))
    }

    /// Returns the extended attributes for the file, and whether they include everything that the object has.
    fn xattrs(&self, crc: u32) -> (Xattrs, bool) {
        let decoded =
            |(name, value): (&String, &String)| Some((name.clone(), BASE64.decode(value.as_bytes()).ok()?));
        let mut stated =
            self.extra.xattrs.iter().filter_map(decoded).collect::<std::collections::BTreeMap<_, _>>();
        let metadata = self.object.metadata.iter().filter(|(name, _)| self.is_of_user(name));
        stated.extend(metadata.map(|(name, value)| (format!("{USER}{name}"), value.clone().into_bytes())));
        let is_noted = self.extra.noted || !self.is_ours;
        stated.retain(|name, _| name != SOURCE_ETAG && !(is_noted && name == properties::NOTED));
        let count = stated.len();
        let mut xattrs =
            stated.into_iter().map(|(name, value)| (name.into(), value.into())).collect::<Xattrs>();
        // Use at most half of the xattr limit. The other half is reserved for the stored S3 properties (the
        // record) and the tags.
        let mut room = XATTR_BYTES_MAX / 2;
        xattrs.retain(|(name, value)| {
            room = room.saturating_sub(name.len() + value.len());
            room > 0 && is_allowed(name, value)
        });
        let has_all = xattrs.len() == count && self.tags.is_some();
        xattrs.extend(properties::noted(&xattrs).filter(|_| is_noted));
        // The note of which `user.*` attributes came from S3 is valid only together with stored S3 properties
        // (a record). The record may not have fit into the object, so create an empty one if necessary.
        let has_notes = record::find(&xattrs, properties::NOTED).is_some();
        let bare = has_notes.then(|| Record { of: (self.object.size, crc), ..Record::default() });
        xattrs.extend(self.record(crc).or(bare).as_ref().map(Record::to_xattr));
        xattrs.extend(self.tags_xattr());
        (xattrs, has_all)
    }

    fn is_of_user(&self, name: &str) -> bool {
        let is_field = name == EXPORT || FIELDS.contains(&name) && !self.extra.fields.contains_key(name);
        let is_extra = name == EXTRA && !self.extra.seal.is_empty();
        !(is_extra || name == FOLDER || self.is_ours && is_field)
    }

    /// Returns the S3 properties (the record) to store with the file, or `None` if the exported original had
    /// none.
    fn record(&self, crc: u32) -> Option<Record> {
        let header = |name: &str| self.object.headers.get(name).map(String::as_str);
        let mut headers = Record::with_headers(header).unwrap_or_default().headers;
        let of = (self.object.size, crc);
        if !self.is_ours {
            let sum = Algorithm::ALL
                .into_iter()
                .find_map(|kind| Some(Sum(kind, header(kind.header())?.to_owned())));
            return Some(Record { of, etag: etag_to_keep(&self.object), headers, sum, ..Record::default() });
        }
        headers.retain(|name, value| {
            name != CONTENT_TYPE || value != self.usual_type && !UNKNOWN_TYPES.contains(&&value[..])
        });
        let mut record = self.extra.record.clone().or_else(|| (!headers.is_empty()).then(Record::default))?;
        record.headers.retain(|name, _| record::HEADERS.contains(&&name[..]));
        record.headers.extend(headers);
        Some(Record { of, ..record })
    }
}

/// Returns the ETag to store for an imported object. Clients assume that an ETag without a dash is the MD5 of
/// the contents. Under SSE-KMS and SSE-C it is not, so a dash is added.
fn etag_to_keep(object: &Object) -> String {
    let is_of_s3 = object.etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    if object.etag.is_empty() || !is_of_s3 {
        return String::new();
    }
    let encryption = object.headers.get("x-amz-server-side-encryption");
    let hides_md5 = encryption.is_some_and(|kind| kind != "AES256")
        || object.headers.contains_key("x-amz-server-side-encryption-customer-algorithm");
    if hides_md5 && !object.etag.contains('-') { format!("{}-1", object.etag) } else { object.etag.clone() }
}

/// Whether this is the metadata that EggsFS writes for a file without extended attributes.
fn has_only_fields(metadata: &eggs_cloud::Metadata) -> bool {
    metadata.len() - usize::from(metadata.contains_key(EXPORT)) == FIELDS.len()
        && FIELDS.iter().all(|name| metadata.contains_key(*name))
        && metadata["mode"].starts_with("10")
        && u32::from_str_radix(&metadata["crc32"], 16)
            .is_ok_and(|crc| format!("{crc:08x}") == metadata["crc32"])
}

fn is_allowed(name: &Bytes, value: &Bytes) -> bool {
    let is_valid = (1..=XATTR_NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(&0)
        && (!acl::is_acl(name) || PosixAcl::parse(value).is_some());
    is_valid
        && xattrs::is_kept(name)
        && !attributes::is_privilege(name)
        && name != properties::RECORD
        && name != TAGS
}
