//! Decides whether a file and an object are the same.
//!
//! An imported file has a note, in an extended attribute, that records its object and the attributes that the
//! file got. While both are unchanged, the bucket listing is enough for the comparison. A change of tags does
//! not show in a listing, so only a comparison of checksums, which ignores the note, finds it.

use bytes::Bytes;
use eggs_client::{Metadata, NewAttributes, file_time};
use eggs_cloud::{ErrorKind, Listed};
use eggs_proto::acl;
use eggs_proto::properties::{NOTED, RECORD, SOURCE_ETAG};
use eggs_s3_core::record;

use super::from_object::{ImportedAttributes, ObjectAttributes};
use super::{BucketSyncJob, attributes};
use crate::Result;
use crate::xattrs::{self, Xattrs};

/// Whether an object specifies a mode. If it does, the import note on the file also covers the file's mode,
/// owner and ACL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ModePresence {
    Stated,
    Unknown,
}

/// Builds the import note, an extended attribute that links an imported file to its object. S3 keeps the ETag
/// when only metadata changes, so the note also has the object's modification time.
fn note(listed: &Listed, attributes: NewAttributes, mut xattrs: Xattrs, access: ModePresence) -> String {
    let NewAttributes { mode, uid, gid, mtime } = attributes;
    xattrs.retain(|(name, _)| access == ModePresence::Stated || !acl::is_acl(name));
    let access =
        if access == ModePresence::Stated { format!("{mode:o}:{uid}:{gid}") } else { "-".to_owned() };
    let modified = file_time(listed.modified).0;
    format!(
        "{} {modified} {access} {} {}",
        listed.etag,
        mtime.unwrap_or_default(),
        attributes::fingerprint(&xattrs)
    )
}

pub(super) fn add_note(imported: &mut ImportedAttributes, listed: &Listed, stated: &ObjectAttributes) {
    let access = if stated.mode.is_some() { ModePresence::Stated } else { ModePresence::Unknown };
    // Use the ETag of the fetched object, because the listing may be out of date.
    let mut listed = listed.clone();
    listed.etag.clone_from(&stated.object.etag);
    let note = note(&listed, imported.attributes, imported.xattrs.clone(), access);
    imported.xattrs.push((SOURCE_ETAG.into(), note.into()));
}

/// Whether the file was imported from this object, and neither has changed since.
pub(super) fn has_note(job: &BucketSyncJob, file: &Metadata, listed: &Listed, access: ModePresence) -> bool {
    let attributes =
        NewAttributes { mode: file.mode, uid: file.uid, gid: file.gid, mtime: Some(file.mtime.0) };
    let is_current = |noted: &Bytes| *noted == note(listed, attributes, attributes::xattrs_of(file), access);
    !job.options.checksum
        && !listed.etag.is_empty()
        && file.size == listed.size
        && record::find(&file.xattrs, SOURCE_ETAG).is_some_and(is_current)
}

/// Returns the attributes stated by the object `key` if it has the same contents as `file`. Returns `None` if
/// it has different contents, or was deleted.
pub(super) async fn with_same_contents(
    job: &BucketSyncJob,
    key: &str,
    file: &Metadata,
    listed_size: u64,
) -> Result<Option<ObjectAttributes>> {
    describe_if_same(job, key, file, listed_size).await.map_err(|error| job.read_failure(key, &error))
}

async fn describe_if_same(
    job: &BucketSyncJob,
    key: &str,
    file: &Metadata,
    listed_size: u64,
) -> eggs_cloud::Result<Option<ObjectAttributes>> {
    if !(file.is_file() || file.is_directory()) || file.size != listed_size {
        return Ok(None);
    }
    let _room = job.reserve_memory(0).await;
    let object = job.bucket.describe(key).await?;
    let stated = object
        .filter(|object| object.size == file.size)
        .map(|object| ObjectAttributes::of(object, key, file.kind));
    Ok(stated.filter(|stated| file.is_directory() || has_contents(job, stated, file)))
}

fn has_contents(job: &BucketSyncJob, stated: &ObjectAttributes, file: &Metadata) -> bool {
    if let Some(crc) = stated.crc {
        return file.crc.unwrap_or_default() == crc
            && (job.options.checksum || stated.mtime == Some(file.mtime));
    }
    // The object has no CRC, so only the ETag can show that it was replaced by an object of the same size and
    // time.
    match record::find(&file.xattrs, SOURCE_ETAG) {
        _ if job.options.checksum => false,
        Some(note) => {
            note.starts_with(format!("{} ", stated.object.etag).as_bytes())
                && stated.file_mtime() == file.mtime
        }
        None => stated.mtime == Some(file.mtime),
    }
}

/// Whether an object has the contents and the attributes of a file or directory.
pub(super) async fn is_sent(
    job: &BucketSyncJob,
    key: &str,
    file: &Metadata,
    listed: &Listed,
) -> Result<bool> {
    let xattrs = attributes::xattrs_of(file);
    let usual_mode = attributes::usual_mode(file.kind);
    let is_usual = file.mode == usual_mode && !xattrs.iter().any(|(name, _)| acl::is_acl(name));
    if has_note(job, file, listed, ModePresence::Stated)
        || is_usual && has_note(job, file, listed, ModePresence::Unknown)
    {
        return Ok(true);
    }
    let stated = match describe_if_same(job, key, file, listed.size).await {
        Ok(Some(stated)) => stated,
        Ok(None) => return Ok(false),
        // Replace a damaged object. Do not replace an object whose read was denied, because credentials
        // without read access would then send every file in every run.
        Err(error) if error.kind() == ErrorKind::Away && error.may_concern_one_key() => return Ok(false),
        Err(error) => return Err(job.read_failure(key, &error)),
    };
    let has_access = stated.mode.unwrap_or(usual_mode) == xattrs::mode_without_acl(&xattrs, file.mode)
        && stated.uid.is_none_or(|uid| uid == file.uid)
        && stated.gid.is_none_or(|gid| gid == file.gid);
    if stated.is_ours || !has_access {
        return Ok(has_access && stated.extra.of == attributes::fingerprint(&xattrs));
    }
    // An object written by another program may have more attributes than the file, so check only that it has
    // all of the file's attributes.
    let has = stated.with_tags(job, key).await?.imported(job, file.crc.unwrap_or_default(), None).xattrs;
    let headers = |xattrs: &Xattrs| attributes::record_in(xattrs).unwrap_or_default().headers;
    let has_headers = headers(&has);
    Ok(xattrs.iter().all(|xattr| xattr.0 == RECORD || xattr.0 == NOTED || has.contains(xattr))
        && headers(&xattrs).iter().all(|(name, value)| has_headers.get(name) == Some(value)))
}

/// Returns whether two states of a file or directory would result in the same object.
pub(super) fn is_unchanged(before: &Metadata, now: &Metadata) -> bool {
    let state = |of: &Metadata| {
        let contents = (!of.is_directory()).then_some((of.inode, of.mtime));
        (contents, of.mode, of.uid, of.gid, attributes::xattrs_of(of))
    };
    state(before) == state(now)
}
