//! Imports one object: its bytes with its attributes, or only its attributes.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use eggs_client::{Directory, FileWriter, Metadata, MoreAttributes, Replace, system_time};
use eggs_cloud::{ErrorKind, Listed, Object};
use eggs_proto::InodeType;
use eggs_proto::properties::SOURCE_ETAG;
use eggs_s3_core::record;
use futures_util::{StreamExt as _, stream};
use tokio_util::task::AbortOnDropHandle;

use crate::bucket::attributes::xattrs_of;
use crate::bucket::compare::{self, ModePresence};
use crate::bucket::from_object::{ImportedAttributes, ObjectAttributes};
use crate::bucket::{BucketSyncJob, links};
use crate::transfer::destination::update;
use crate::xattrs::{self, MirroredXattrs};
use crate::{About, Error, Result, SyncChange, TreePath};

/// An object is read in parts of this size, [`PARTS_IN_FLIGHT`] at a time.
const PART_BYTES: u64 = 8 << 20;
const PARTS_IN_FLIGHT: usize = 8;
/// Maximum number of bytes that a file writer holds in memory.
const WRITER_BYTES: u64 = 192 << 20;

/// Applies the attributes of the marker object `key` to a directory.
pub(super) async fn apply_marker(
    job: &BucketSyncJob,
    key: &str,
    directory: &Directory,
    path: &TreePath,
) -> Result {
    if job.options.dry_run {
        return Ok(());
    }
    let found = job.run.client().stat_inode(directory.inode()).await.about(path)?;
    let Some(stated) = compare::with_same_contents(job, key, &found, 0).await? else { return Ok(()) };
    let imported = stated.with_tags(job, key).await?.imported(job, 0, Some(&found));
    apply_attributes(job, &found, &imported, path).await
}

/// Applies the attributes of an object to its existing file. Returns false if the file's contents must be
/// downloaded too.
pub(super) async fn update_in_place(
    job: &BucketSyncJob,
    key: &str,
    listed: &Listed,
    file: &Metadata,
    path: &TreePath,
) -> Result<bool> {
    let is_noted = [ModePresence::Stated, ModePresence::Unknown]
        .into_iter()
        .any(|access| compare::has_note(job, file, listed, access));
    if is_noted || links::are_same(job, key, file, listed).await? {
        job.summary.lock().same_files += 1;
        return Ok(true);
    }
    let Some(stated) = compare::with_same_contents(job, key, file, listed.size).await? else {
        return Ok(false);
    };
    let stated = stated.with_tags(job, key).await?;
    let mut imported = stated.imported(job, file.crc.unwrap_or_default(), Some(file));
    let without_note = Metadata { xattrs: xattrs_of(file), ..file.clone() };
    let is_same =
        xattrs::changes(&without_note, imported.attributes, &imported.xattrs, MirroredXattrs::Objects)
            .is_none();
    // Changing the attributes in place would also affect the file's other hard links.
    if file.links() > 1 && !is_same {
        return Ok(false);
    }
    if !is_same && job.is_planned(SyncChange::Update, key)? {
        return Ok(true);
    }
    if file.links() == 1 && !job.options.dry_run {
        // Do not add an import note to the original file that the object was exported from, since the file
        // may have more attributes than its object.
        if !stated.is_ours || record::find(&file.xattrs, SOURCE_ETAG).is_some() {
            compare::add_note(&mut imported, listed, &stated);
        }
        apply_attributes(job, file, &imported, path).await?;
    }
    let summary = &mut *job.summary.lock();
    *if is_same { &mut summary.same_files } else { &mut summary.changed_attributes } += 1;
    Ok(true)
}

async fn apply_attributes(
    job: &BucketSyncJob,
    found: &Metadata,
    imported: &ImportedAttributes,
    path: &TreePath,
) -> Result {
    job.report_not_kept(path, imported.lacks);
    update(job.run.client(), found, imported.attributes, &imported.xattrs, MirroredXattrs::Objects)
        .await
        .about(path)
}

/// Downloads the object `key` to `path`, which is in `directory`, and returns its size. Returns `None` if the
/// listing was out of date and the object has been deleted.
pub(super) async fn download(
    job: &BucketSyncJob,
    key: &str,
    listed: &Listed,
    directory: &Directory,
    path: &TreePath,
) -> Result<Option<u64>> {
    let _room = job.reserve_memory(listed.size.min(WRITER_BYTES)).await;
    let first = match listed.size {
        0 => job.bucket.describe(key).await.map(|found| found.map(|object| (object, Vec::new()))),
        size => job.bucket.read_start(key, size, PART_BYTES).await.map(Some),
    };
    let (object, first) = match first {
        Ok(Some(first)) => first,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(job.failure(key, &error)),
        _ => return Ok(None),
    };
    // Create a symbolic link only under the object's own name. An object with the same name as a directory
    // gets an alternate (second) name, which only a regular file can use.
    if let Some(name) = path.name().filter(|name| key.as_bytes().ends_with(name))
        && let Some(attributes) = links::attributes(job, &object, key)
    {
        let entry = directory.make(name).replace(Replace::File).attributes(Some(attributes));
        entry.symlink(first.concat()).await.about(path)?;
        job.progress.bytes(object.size);
        return Ok(Some(object.size));
    }
    let stated = ObjectAttributes::of(object, key, InodeType::File).with_tags(job, key).await?;
    // The CRC is not known yet. Passing 0 is fine, because only the extended attributes depend on it.
    let ImportedAttributes { attributes, lacks, .. } = stated.imported(job, 0, None);
    let entry =
        directory.make(path.name().unwrap_or_default()).replace(Replace::File).size_hint(stated.object.size);
    let entry = entry
        .owner(attributes.uid, attributes.gid)
        .modified(system_time(stated.file_mtime()).unwrap_or(UNIX_EPOCH));
    let entry = if stated.mode.is_some() { entry.mode(attributes.mode) } else { entry.inherit() };
    job.progress.bytes(length(&first));
    let published = if length(&first) == stated.object.size {
        let bytes = first.concat();
        let more = checked(job, key, listed, &stated, crc32fast::hash(&bytes))?;
        entry.more_attributes(more).file(bytes).await
    } else {
        let mut writer = entry.writer().await.about(path)?;
        let crc = write_all(job, key, &stated.object, first, &mut writer, path).await?;
        writer.add_xattrs(checked(job, key, listed, &stated, crc)?.xattrs);
        writer.finish().await
    };
    let size = published.about(path)?.size;
    job.report_not_kept(path, lacks);
    Ok(Some(size))
}

fn length(pieces: &[Bytes]) -> u64 {
    pieces.iter().map(|piece| piece.len() as u64).sum()
}

/// Verifies `crc`, the CRC of the downloaded contents, against the object's metadata, and returns the
/// extended attributes for the file.
fn checked(
    job: &BucketSyncJob,
    key: &str,
    listed: &Listed,
    stated: &ObjectAttributes,
    crc: u32,
) -> Result<MoreAttributes> {
    if stated.crc.is_some_and(|stated| stated != crc) {
        return Err(Error::refused(job.name(key), "its bytes do not match the checksum in its metadata"));
    }
    let mut imported = stated.imported(job, crc, None);
    compare::add_note(&mut imported, listed, stated);
    Ok(xattrs::more(&imported.xattrs))
}

/// Writes the first `pieces` of an object, then fetches and writes the rest. Returns the CRC of the whole
/// contents.
async fn write_all(
    job: &BucketSyncJob,
    key: &str,
    object: &Object,
    mut pieces: Vec<Bytes>,
    writer: &mut FileWriter,
    path: &TreePath,
) -> Result<u32> {
    let read = |offset| {
        let bucket = job.bucket.clone();
        let key = key.to_owned();
        AbortOnDropHandle::new(tokio::spawn(async move { bucket.read(&key, offset, PART_BYTES).await }))
    };
    let offsets = (length(&pieces)..object.size).step_by(PART_BYTES as usize);
    let mut parts = stream::iter(offsets).map(read).buffered(PARTS_IN_FLIGHT);
    let mut crc = crc32fast::Hasher::new();
    loop {
        for piece in pieces {
            crc.update(&piece);
            writer.write(&piece).await.about(path)?;
        }
        job.run.check_not_stopped()?;
        let Some(part) = parts.next().await else { return Ok(crc.finalize()) };
        let (of_part, more) = part.map_err(Error::of_task)?.map_err(|error| job.failure(key, &error))?;
        if (&of_part.etag, of_part.size) != (&object.etag, object.size) {
            return Err(Error::refused(job.name(key), "the object has changed"));
        }
        job.progress.bytes(length(&more));
        pieces = more;
    }
}
