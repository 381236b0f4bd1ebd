//! The naming scheme that determines which of several sled databases in a directory is the valid one.
//!
//! sled uses the path it was opened with until it is closed. So while a database is being replaced by a
//! smaller copy ([`database`](super::database)), each has its own name:
//!
//! ```text
//! sled      the database, whenever the process starts
//! sled.N    a copy of the one with the next lower number; complete once that one is gone
//! sled.old  a database that was replaced and is being removed
//! ```
//!
//! After a crash at any point, the database with the lowest number is therefore the valid one, because the
//! original database is complete as long as it exists.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::directories::remove_directory;

/// Returns the path of the database with this number.
pub(crate) fn path(directory: &Path, number: u32) -> PathBuf {
    directory.join(if number == 0 { "sled".to_owned() } else { format!("sled.{number}") })
}

/// Removes all databases except the complete one, and renames that one to `sled`. None of the databases may
/// be open.
pub(crate) fn settle(directory: &Path) -> io::Result<()> {
    remove_directory(&directory.join("sled.old"))?;
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = match name.to_str() {
            Some("sled") => Some(0),
            Some(name) => name.strip_prefix("sled.").and_then(|number| number.parse().ok()),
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
    Ok(())
}

/// Removes a database that has been replaced and closed. Renaming it first atomically makes the copy the
/// valid database.
pub(crate) fn remove_replaced(directory: &Path, number: u32) -> io::Result<()> {
    let old = directory.join("sled.old");
    remove_directory(&old)?;
    fs::rename(path(directory, number), &old)?;
    remove_directory(&old)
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

    /// Covers every state that a crash can leave behind.
    #[test]
    fn the_complete_database_is_kept() {
        // The directories before and after `settle`. Each remaining directory is followed by its original
        // name.
        let cases = [
            ("", ""),
            ("sled", "sled=sled"),
            ("sled sled.1", "sled=sled"),
            ("sled.1 sled.old", "sled=sled.1"),
            ("sled.10 sled.9", "sled=sled.9"),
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
