//! Resumes interrupted downloads: large files, and directories that were left partly filled.
//!
//! An interrupted run leaves a partial file beside the destination, and a note ([`crate::local::notes`]) that
//! names the file in the cluster. That file never changes, so the next run checks the partial file against
//! its CRCs and appends the rest.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use eggs_client::{Beginning, ClientError, FileReader};
use rustix::fs::{AtFlags, StatxFlags, statx};

use crate::local::leftovers::remove_leftovers;
use crate::local::make_directory;
use crate::local::notes::{Note, ResumeState};
use crate::local::partial::{Partial, boot_id};
use crate::local::write::LocalFileAttributes;
use crate::transfer::{InterruptionReporter, RESUMED_BYTES_MIN, Transfer, can_continue};
use crate::{About, ClusterPath, Error, Event, Restart, Result};

/// Requests `STATX_MNT_ID_UNIQUE`, which is never reused for a later mount. Kernels before Linux 6.8 return
/// `STATX_MNT_ID`, which may be reused.
const MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000 | 0x1000);

/// Downloads a file so that a later run can resume it. Returns false, without doing anything, if no resume
/// note (the file that records the transfer's state) can be written.
pub(crate) async fn fetch_resumable(
    transfer: &Transfer,
    path: &ClusterPath,
    file: &FileReader,
    local: &Path,
    no_clobber: bool,
) -> Result<bool> {
    let Some(real) = real_file_path(local) else { return Ok(false) };
    let Some((mut note, begun)) = Note::take(&[b"get", real.as_os_str().as_bytes()]) else {
        return Ok(false);
    };
    // Downloads resume at span boundaries, so the next run starts over unless at least the first span is
    // complete.
    let first_span = match file.beginning_bytes_min().await {
        Ok(bytes) => bytes,
        Err(error) => return Err(Error::of_contents(transfer.client(), file.inode(), path, error).await),
    };
    let left = partial_left(transfer, path, file, first_span, begun).await?;
    let is_new = left.is_none();
    let (partial, output, beginning) = match left {
        Some(left) => left,
        None => {
            real.parent().into_iter().for_each(remove_leftovers);
            let (partial, output) = Partial::create_resumable(&real).about(local.display())?;
            (partial, output, Beginning::default())
        }
    };
    let begun = ResumeState::Get {
        cluster: transfer.client().cluster_id().to_string(),
        file: file.inode().0,
        partial: partial.path().into(),
        partial_inode: output.metadata().about(local.display())?.ino(),
        // Any data written before a reboot has just been verified, so the whole partial file can be recorded
        // as written during the current boot.
        written: boot_and_mount_id(&output),
    };
    if note.write(&begun).is_err() && is_new {
        partial.remove();
        return Ok(false);
    }
    let twin = output.try_clone().about(local.display())?;
    let mut underway = InterruptionReporter::new(transfer, path, false);
    underway.is_resumable = beginning.bytes() > 0;
    let mut count = transfer.progress.counter(beginning.bytes(), 1.0);
    let mut progress = |bytes: u64| {
        note.renew();
        underway.is_resumable |= bytes >= first_span;
        count(bytes);
    };
    let copied = file.copy_rest_to_file(twin, beginning, &mut progress).await;
    if let Err(error) = copied {
        if !underway.is_resumable || !can_continue(&error) {
            underway.end();
            partial.remove();
            note.remove();
        }
        return Err(fetch_error(transfer, path, file, local, error).await);
    }
    underway.end();
    let named = match LocalFileAttributes::of(file.metadata()).give_to(&output) {
        Ok(not_kept) => partial.rename(local, no_clobber).map(|()| transfer.note_not_kept(path, not_kept)),
        Err(error) => {
            partial.remove();
            Err(error)
        }
    };
    note.remove();
    named.about(local.display())?;
    transfer.copied(local.display(), file.size());
    Ok(true)
}

/// Returns the partial file left by an interrupted run, and how much of it is correct.
async fn partial_left(
    transfer: &Transfer,
    path: &ClusterPath,
    file: &FileReader,
    first_span: u64,
    begun: Option<ResumeState>,
) -> Result<Option<(Partial, File, Beginning)>> {
    let Some(ResumeState::Get { cluster, file: inode, partial, partial_inode, written }) = begun else {
        return Ok(None);
    };
    let is_same = cluster == transfer.client().cluster_id().to_string() && inode == file.inode().0;
    let path = &path.to_string();
    let reason = match Partial::resume(partial.into(), partial_inode) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Restart::PartialFileMissing,
        Err(_) => Restart::PartialFileUnusable,
        Ok((partial, _)) if !is_same => {
            partial.remove();
            Restart::Replaced
        }
        Ok((partial, found)) => {
            let length = found.metadata().map_or(0, |found| found.len());
            if length < first_span {
                // Start over silently, because the interrupted run did not announce that it could be resumed.
                partial.remove();
                return Ok(None);
            }
            let as_written = written.is_some() && written == boot_and_mount_id(&found);
            if !as_written && length >= RESUMED_BYTES_MIN {
                transfer.inform(Event::CheckingPartial { path, bytes: length });
            }
            let beginning = file.beginning_in(&found, as_written).await;
            let beginning =
                beginning.map_err(|error| Error::of_copy(partial.path().display(), path, error))?;
            if beginning.bytes() > 0 {
                transfer.inform(Event::Resumed { path, bytes: beginning.bytes() });
                return Ok(Some((partial, found, beginning)));
            }
            partial.remove();
            Restart::PartialFileUnusable
        }
    };
    transfer.inform(Event::StartedOver { path, reason });
    Ok(None)
}

/// Builds an error that names either the cluster file that could not be read or the local file that could not
/// be written.
pub(crate) async fn fetch_error(
    transfer: &Transfer,
    path: &ClusterPath,
    file: &FileReader,
    local: &Path,
    error: ClientError,
) -> Error {
    match error {
        ClientError::Local { error, .. } => Error::io(local.display(), &error),
        error => Error::of_contents(transfer.client(), file.inode(), path, error).await,
    }
}

/// Returns the path of a local file with all links in its directories resolved, or `None` if that path is too
/// long.
fn real_file_path(local: &Path) -> Option<PathBuf> {
    let above = local.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Some(above.canonicalize().ok()?.join(local.file_name()?))
}

/// Returns a string that identifies this host's boot and the file system's mount. As long as both are
/// unchanged, no write to the file can have been lost.
fn boot_and_mount_id(file: &File) -> Option<String> {
    let boot = boot_id()?;
    let found = statx(file, "", AtFlags::EMPTY_PATH, MOUNT_ID).ok()?;
    let told = found.stx_mask & MOUNT_ID.bits() != 0;
    let device = (found.stx_dev_major, found.stx_dev_minor);
    told.then(|| format!("boot {boot} mounted {} device {device:?}", found.stx_mnt_id))
}

fn note_about(directory: &Path) -> Option<(Note, Option<ResumeState>)> {
    Note::take(&[b"directory", real_file_path(directory)?.as_os_str().as_bytes()])
}

/// Returns whether an interrupted run created this directory, in which case its permissions and time still
/// have to be set.
pub(crate) fn is_half_filled(directory: &Path) -> bool {
    let Ok(found) = directory.symlink_metadata() else { return false };
    let is_closed = found.is_dir() && found.mode() & 0o7777 == 0o700;
    is_closed
        && matches!(note_about(directory), Some((_, Some(ResumeState::Directory { inode }))) if inode == found.ino())
}

/// Creates a directory that gets its attributes once it is filled. The returned resume note lets the next run
/// detect that this run was interrupted.
pub(crate) fn begin_to_fill(directory: &Path) -> Option<Note> {
    let (mut note, _) = note_about(directory)?;
    // Ignore an error here, because it is reported when the walk enters the directory.
    make_directory(directory).ok()?;
    let inode = directory.symlink_metadata().ok()?.ino();
    note.write(&ResumeState::Directory { inode }).ok()?;
    Some(note)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn real_file_path_resolves_directory_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().canonicalize().unwrap();
        std::os::unix::fs::symlink(&real, directory.path().join("link")).unwrap();
        assert_eq!(real_file_path(&directory.path().join("link/link/f")), Some(real.join("f")));
        assert_eq!(
            real_file_path(Path::new("f")),
            Some(std::env::current_dir().unwrap().canonicalize().unwrap().join("f"))
        );
        assert_eq!(real_file_path(&real.join("none/f")), None);
        fs::set_permissions(&real, Permissions::from_mode(0o755)).unwrap();
        assert!(!is_half_filled(&real), "it is open to others");
    }
}
