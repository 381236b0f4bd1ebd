//! Converts the attributes of a file or directory to an object description. Object metadata is limited in
//! size, so attributes are added in order of importance.

use bytes::Bytes;
use data_encoding::BASE64;
use eggs_client::Metadata;
use eggs_cloud::{Description, Provider};
use eggs_proto::acl;
use eggs_proto::properties::{self, RECORD, TAGS, USER};
use eggs_s3_core::record::{self, Record};

use super::attributes::{self, CONTENT_TYPE, EXPORT, EXTRA, Extra, FOLDER};
use crate::xattrs::{self, Xattrs};

const SECOND: i64 = 1_000_000_000;

/// Description of the object to upload for a file or directory.
#[derive(Clone)]
pub(super) struct NewObject {
    pub description: Description,
    /// Whether all attributes fit into the object.
    pub is_whole: bool,
    extra: Extra,
    provider: Provider,
}

impl NewObject {
    pub fn of(file: &Metadata, key: &str, provider: Provider, export: Option<&str>) -> NewObject {
        let xattrs = attributes::xattrs_of(file);
        let mut description = Description { metadata: fields(file, provider), ..Description::default() };
        description.metadata.extend(export.map(|id| (EXPORT.to_owned(), id.to_owned())));
        description
            .headers
            .insert(CONTENT_TYPE.to_owned(), attributes::usual_type(key, file.kind).to_owned());
        let mut object = NewObject { description, is_whole: true, extra: Extra::default(), provider };
        if file.is_directory() || !xattrs.is_empty() {
            object.add_all(xattrs);
        }
        object
    }

    fn add_all(&mut self, mut xattrs: Xattrs) {
        let noted = properties::noted(&xattrs).filter(|noted| xattrs.contains(noted));
        self.add(|object| {
            object.extra.of = attributes::fingerprint(&xattrs);
            object.extra.noted = noted.is_some();
        });
        let record = attributes::record_in(&xattrs);
        self.description.tags = record::tags(&xattrs);
        xattrs.retain(|xattr| xattr.0 != RECORD && xattr.0 != TAGS && Some(xattr) != noted.as_ref());
        for (name, value) in xattrs.extract_if(.., |(name, _)| acl::is_acl(name)) {
            self.add_xattr(&name, &value);
        }
        let mut others = Vec::new();
        for (name, value) in xattrs {
            match as_metadata(&name, &value, self.provider) {
                Some((name, value)) => self.add(|object| {
                    let field = object.description.metadata.insert(name.to_owned(), value.to_owned());
                    object.extra.fields.extend(field.map(|field| (name.to_owned(), field)));
                }),
                None => others.push((name, value)),
            }
        }
        if let Some(record) = record {
            self.add_record(record);
        }
        self.add(|object| object.extra.tags = object.description.tags.clone());
        for (name, value) in others {
            self.add_xattr(&name, &value);
        }
    }

    fn add_record(&mut self, mut record: Record) {
        let provider = self.provider;
        let sent = record.headers.iter().filter(|(name, value)| is_header(name, value, provider));
        self.description.headers.extend(sent.map(|(name, value)| (name.clone(), value.clone())));
        // Every object has a content type, so that header must stay in the metadata record to show that the
        // file had one. Non-ASCII header values also stay in the record, because some servers accept only
        // ASCII.
        record.headers.retain(|name, value| {
            name == CONTENT_TYPE || !value.is_ascii() || !is_header(name, value, provider)
        });
        let short = Record { parts: Vec::new(), part_sums: Vec::new(), ..record.clone() };
        self.add(|object| object.extra.record = Some(short));
        self.add(|object| object.extra.record = Some(record));
    }

    fn add_xattr(&mut self, name: &Bytes, value: &Bytes) {
        match std::str::from_utf8(name).ok().filter(|_| !attributes::is_privilege(name)) {
            Some(name) => {
                self.add(|object| drop(object.extra.xattrs.insert(name.to_owned(), BASE64.encode(value))));
            }
            None => self.is_whole = false,
        }
    }

    /// Applies `change` if the result fits the provider's metadata limit. Otherwise clears `is_whole`.
    fn add(&mut self, change: impl FnOnce(&mut NewObject)) {
        let mut changed = self.clone();
        change(&mut changed);
        let metadata = &mut changed.description.metadata;
        changed.extra.seal = attributes::seal(metadata);
        metadata.insert(EXTRA.to_owned(), serde_json::to_string(&changed.extra).unwrap_or_default());
        if changed.description.fits(self.provider) { *self = changed } else { self.is_whole = false }
    }
}

/// Returns the basic metadata fields of a file. Other programs restore the mode without the ACL, so the mode
/// must not include the ACL's mask.
fn fields(file: &Metadata, provider: Provider) -> eggs_cloud::Metadata {
    let mode = attributes::type_bits(file.kind) | xattrs::mode_without_acl(&file.xattrs, file.mode) & 0o7777;
    // Write a directory's mode in decimal, because s3fs would mistake a directory marker object with an octal
    // mode for a file.
    let mode = if file.is_directory() { mode.to_string() } else { format!("{mode:o}") };
    let mut fields = vec![("mode", mode), ("uid", file.uid.to_string()), ("gid", file.gid.to_string())];
    if !file.is_directory() {
        let nanoseconds = file.mtime.0.cast_signed();
        let mtime = match jiff::Timestamp::from_nanosecond(nanoseconds.into()) {
            Ok(time) if provider == Provider::Azure || nanoseconds < 0 => time.to_string(),
            _ => format!("{}.{:09}", nanoseconds / SECOND, nanoseconds % SECOND),
        };
        fields.extend([("mtime", mtime), ("crc32", format!("{:08x}", file.crc.unwrap_or_default()))]);
    } else if provider == Provider::Azure {
        fields.push((FOLDER, "true".to_owned()));
    }
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Converts an extended attribute to a metadata field, if every server would return it unchanged. Azure
/// requires field names to be identifiers.
fn as_metadata<'a>(name: &'a [u8], value: &'a [u8], provider: Provider) -> Option<(&'a str, &'a str)> {
    let name = std::str::from_utf8(name).ok()?.strip_prefix(USER)?;
    let value = std::str::from_utf8(value).ok()?;
    let is_allowed = |(place, c): (usize, char)| match c {
        'a'..='z' | '_' => true,
        '0'..='9' => place > 0 || provider != Provider::Azure,
        _ => matches!(c, '-' | '.') && provider != Provider::Azure,
    };
    let is_name = !matches!(name, "" | EXPORT | EXTRA | FOLDER) && name.char_indices().all(is_allowed);
    (is_name && !value.is_empty() && !value.contains(char::is_control)).then_some((name, value))
}

/// Returns whether this name and value can be sent as an HTTP header.
fn is_header(name: &str, value: &str, provider: Provider) -> bool {
    let is_date = || value.ends_with(" GMT") && jiff::fmt::rfc2822::parse(value).is_ok();
    match name {
        _ if value.contains(char::is_control) => false,
        "expires" => provider == Provider::S3 && is_date(),
        _ => value.is_ascii() || provider != Provider::Azure,
    }
}
