//! Finds files that a rollback or a follower must copy although their size, time and CRC-32 match. Files that
//! end with their own CRC, as gzip files do, often have the same CRC-32. History shows which files may have
//! changed, and only those are read.

use eggs_client::{Directory, Entry, Metadata};
use eggs_proto::{InodeId, Time};

use super::compare::Fingerprints;
use super::ends::{ReadEnd, SyncItem, SyncItemOrigin, WriteEnd};
use super::visit::SyncTree;
use crate::error::unless_refused;
use crate::{About as _, Result};

const CHUNK_BYTES: usize = 4 << 20;

/// Returns whether an item's contents differ from the destination file with its name, although their metadata
/// matches.
pub(super) async fn differs(
    syncer: &SyncTree,
    ends: (&ReadEnd, &WriteEnd),
    there: &Fingerprints,
    item: &SyncItem,
) -> Result<bool> {
    let ((ReadEnd::Cluster(from, path), WriteEnd::Cluster(to, _)), SyncItemOrigin::Cluster(entry)) =
        (ends, &item.source)
    else {
        return Ok(false);
    };
    let Some(file) = entry.metadata.as_ref().filter(|file| file.is_file() && file.size > 0) else {
        return Ok(false);
    };
    let is_suspect = match syncer.earlier.as_ref().map(super::earlier::PreviousSync::source_time) {
        Some(then) if entry.created_at.max(file.changed_at) > then => {
            Box::pin(had_lookalike(syncer, *from, entry, file, then)).await.about(path)?
        }
        _ => syncer.is_rollback && !there.has_same_file(&item.name, &item.state),
    };
    if !is_suspect {
        return Ok(false);
    }
    // If either file cannot be read, copy it anyway. The copy either reports the error or repairs the
    // destination.
    Ok(!Box::pin(has_same_bytes(syncer, file.inode, to, &item.name)).await.unwrap_or(false))
}

/// Returns whether the source had a different file with the same size, time and CRC under this name at
/// `then`.
async fn had_lookalike(
    syncer: &SyncTree,
    directory: InodeId,
    entry: &Entry,
    file: &Metadata,
    then: Time,
) -> eggs_client::Result<bool> {
    let directory = syncer.copier.source_client().names_in(directory, "")?;
    let old = unless_refused(directory.at(then).lookup(&entry.name).await)?.map(|old| old.metadata);
    Ok(old.is_some_and(|old| {
        old.inode != file.inode && (old.size, old.crc, old.mtime) == (file.size, file.crc, file.mtime)
    }))
}

async fn has_same_bytes(
    syncer: &SyncTree,
    source: InodeId,
    to: &Directory,
    name: &[u8],
) -> eggs_client::Result<bool> {
    let source = syncer.copier.source_client().open_inode(source).await?;
    let copy = to.open(name).await?;
    for offset in (0..source.size()).step_by(CHUNK_BYTES) {
        let (one, other) =
            tokio::try_join!(source.read_at(offset, CHUNK_BYTES), copy.read_at(offset, CHUNK_BYTES))?;
        if one != other {
            return Ok(false);
        }
    }
    Ok(true)
}
