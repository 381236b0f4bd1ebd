//! Which of several databases in a directory is the state.
//!
//! sled uses the path it was opened with until it is closed. So while a smaller copy replaces the state
//! ([`database`](super::database)), each database has a name of its own:
//!
//! ```text
//! state      the state, whenever the process starts or stops in order
//! state.N    a copy of the one with the next lower number; complete once that one is gone
//! state.old  a state that was replaced and is being removed
//! ```
//!
//! So after a crash at any instant, the lowest number is the right one: the former state is complete as long
//! as it is there.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use eggs_consensus_core::StorageError;

use crate::state_files::sync_directory;

/// The database with this number.
pub(crate) fn path(directory: &Path, number: u32) -> PathBuf {
    directory.join(if number == 0 { "state".to_owned() } else { format!("state.{number}") })
}

/// Keeps only the complete one of all databases, under the name `state`. None of them may be open.
pub(crate) fn settle(directory: &Path) -> Result<(), StorageError> {
    let settle = || {
        remove_directory(&directory.join("state.old"))?;
        let mut numbers = Vec::new();
        for entry in fs::read_dir(directory)? {
            let name = entry?.file_name();
            let number = match name.to_str() {
                Some("state") => Some(0),
                Some(name) => name.strip_prefix("state.").and_then(|number| number.parse().ok()),
                None => None,
            };
            numbers.extend(number);
        }
        numbers.sort_unstable();
        let mut numbers = numbers.into_iter();
        let complete = numbers.next().unwrap_or(0);
        for copy in numbers {
            remove_directory(&path(directory, copy))?;
        }
        if complete > 0 {
            fs::rename(path(directory, complete), path(directory, 0))?;
        }
        io::Result::Ok(())
    };
    settle().map_err(|error| StorageError::new(format!("{}: {error}", directory.display())))?;
    sync_directory(directory)
}

/// Removes a database that was replaced and is closed. The renaming makes the copy count, in one instant.
pub(crate) fn remove_replaced(directory: &Path, number: u32) -> io::Result<()> {
    let old = directory.join("state.old");
    remove_directory(&old)?;
    fs::rename(path(directory, number), &old)?;
    remove_directory(&old)
}

/// Removes a directory, if there is one.
pub(crate) fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> String {
        let mut names: Vec<_> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| {
                let entry = entry.unwrap();
                let what = fs::read_to_string(entry.path().join("what")).unwrap();
                format!("{}={what}", entry.file_name().into_string().unwrap())
            })
            .collect();
        names.sort();
        names.join(" ")
    }

    /// Everything that a crash can leave.
    #[test]
    fn the_complete_database_becomes_the_state() {
        // The directories before and after. Each one after is followed by the name it had before.
        let cases = [
            ("", ""),
            ("state", "state=state"),
            ("state state.1", "state=state"),
            ("state.1 state.old", "state=state.1"),
            ("state.10 state.9", "state=state.9"),
            (
                "state.1 state.damaged state.damaged.2",
                "state.damaged.2=state.damaged.2 state.damaged=state.damaged state=state.1",
            ),
        ];
        for (before, after) in cases {
            let directory = tempfile::tempdir().unwrap();
            for name in before.split_whitespace() {
                fs::create_dir(directory.path().join(name)).unwrap();
                fs::write(directory.path().join(name).join("what"), name).unwrap();
            }
            settle(directory.path()).unwrap();
            assert_eq!(names(directory.path()), after, "{before:?}");
        }
    }
}
