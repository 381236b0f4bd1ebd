//! Operations on the `DIR/state` directory as a whole: moving damaged parts aside, removing it, and cleaning
//! up files from earlier versions.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use eggs_consensus_core::StorageError;

use crate::directories::{io_failed, remove_directory, sync_directory};
use crate::space::{StoreSpace, bytes_below};

/// Moves a damaged part of the state aside. Only the most recent one is kept, as `state.damaged`, for
/// diagnosis. The log and the snapshots contain all of its data.
pub(crate) fn put_aside(space: &StoreSpace, damaged: &Path) -> Result<(), StorageError> {
    /// Serializes the moves, because workers may find several damaged parts concurrently.
    static ONE_AT_A_TIME: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    space.count_repair();
    let _moving = ONE_AT_A_TIME.lock();
    let directory = &space.directory;
    for former in put_aside_before(directory).map_err(|error| io_failed(directory, &error))? {
        remove_any(&former).map_err(|error| io_failed(&former, &error))?;
    }
    fs::rename(damaged, directory.join("state.damaged")).map_err(|error| io_failed(damaged, &error))?;
    remove_damaged_if_low_on_space(space);
    sync_directory(directory)
}

/// Removes the state, so that it is rebuilt when the store is next opened. A rename makes the removal atomic.
pub(crate) fn remove(directory: &Path) -> Result<(), StorageError> {
    tracing::warn!(path = %directory.display(), "the disk is full: removing the state, and rebuilding it from snapshots and log");
    let (state, old) = (directory.join("state"), directory.join("state.old"));
    let removed = remove_directory(&old).and_then(|()| fs::rename(&state, &old));
    removed.and_then(|()| remove_directory(&old)).map_err(|error| io_failed(&state, &error))
}

/// Removes the single sled database that 0.3.0 and earlier used, with its copies and marker files. Call this
/// only after all groups have a state in the new layout.
pub(crate) fn remove_former_layout(directory: &Path) -> io::Result<()> {
    let is_copy = |suffix: &str| suffix == "old" || suffix.parse::<u32>().is_ok();
    let beside = |name: &str| {
        name.strip_prefix("state.").is_some_and(|it| is_copy(it) || ["clean", "rows"].contains(&it))
    };
    let within = |name: &str| name.starts_with("snap.") || ["conf", "db", "blobs"].contains(&name);
    // Remove the file with the rows first, so that an earlier version never finds a partial database.
    remove_any(&directory.join("state/db"))?;
    let former = [named(&directory.join("state"), within)?, named(directory, beside)?].concat();
    former.iter().try_for_each(|path| remove_any(path))
}

/// Removes a damaged state that was moved aside if the disk is nearly full, or lacks the space for two more
/// states of that size: one that is being rebuilt, and one to spare.
pub(crate) fn remove_damaged_if_low_on_space(space: &StoreSpace) {
    for aside in put_aside_before(&space.directory).unwrap_or_default() {
        let disk = space.check();
        if disk.is_tight() || disk.free < 2 * bytes_below(&aside) {
            let error = remove_any(&aside).err().map(tracing::field::display);
            tracing::warn!(path = %aside.display(), error, "the disk is almost full: removing the damaged state that was moved aside");
        }
    }
}

/// Returns the damaged states that were moved aside: `state.damaged`, and `state.damaged.2` and so on, which
/// earlier versions created.
fn put_aside_before(directory: &Path) -> io::Result<Vec<PathBuf>> {
    named(directory, |name| name.starts_with("state.damaged"))
}

fn named(directory: &Path, is_meant: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut paths =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(&is_meant));
    Ok(paths)
}

/// Removes a file or a directory, if it exists.
fn remove_any(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::IsADirectory => remove_directory(path),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make(directory: &Path, files: &str) {
        for file in files.split_whitespace().map(|file| directory.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, file.to_str().unwrap()).unwrap();
        }
    }

    fn names(directory: &Path) -> Vec<String> {
        let paths = named(directory, |_| true).unwrap().into_iter();
        let mut names =
            paths.map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect::<Vec<_>>();
        names.sort();
        names
    }

    #[test]
    fn only_the_last_damaged_state_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        // The first two directories simulate leftovers from earlier versions.
        make(directory, "state.damaged/db state.damaged.2/db state/1/db");
        put_aside(&StoreSpace::new(directory), &directory.join("state/1")).unwrap();
        assert_eq!(names(directory), ["state", "state.damaged"]);
        assert!(fs::read_to_string(directory.join("state.damaged/db")).unwrap().ends_with("state/1/db"));
    }

    #[test]
    fn removing_the_old_layout_keeps_current_files() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        make(directory, "state/db state/conf state/blobs/1 state/snap.00 state.1/db state.clean state.rows");
        make(directory, "state/0/sled/db state/pages/00000.0 state.damaged/db log/1");
        remove_former_layout(directory).unwrap();
        assert_eq!(names(directory), ["log", "state", "state.damaged"]);
        assert_eq!(names(&directory.join("state")), ["0", "pages"]);
    }
}
