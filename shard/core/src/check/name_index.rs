//! Compares the index of a large directory with its entries (SH-28).

use eggs_machine::TableError;
use eggs_proto::{InodeId, Time, pb};

use super::Checker;
use crate::{name_index, schema};

impl Checker<'_> {
    fn index(&self, directory: InodeId) -> Result<Option<pb::NameIndex>, TableError> {
        let row = self.try_get_row::<pb::DirectoryRow>(&schema::directory_key(directory))?;
        Ok(row.as_ref().and_then(name_index::of))
    }

    /// Checks that a current entry is in the directory's index.
    pub(super) fn has_birth(&mut self, directory: InodeId, at: Time, name: &[u8]) -> Result<(), TableError> {
        let is_covered = self.index(directory)?.is_some_and(|index| at.0 > index.since);
        if is_covered && !self.exists(&schema::birth_key(directory, at, name))? {
            self.find(28, format_args!("'{}' in {directory} is not in the index", name.escape_ascii()));
        }
        Ok(())
    }

    /// Checks that a deleted entry is in the directory's index.
    pub(super) fn has_death(&mut self, directory: InodeId, at: Time, name: &[u8]) -> Result<(), TableError> {
        let is_covered =
            self.index(directory)?.is_some_and(|index| index.has_all_deaths || at.0 > index.since);
        if is_covered && !self.exists(&schema::death_key(directory, at, name))? {
            let name = name.escape_ascii();
            self.find(28, format_args!("'{name}' in {directory}, deleted at {}, is not in the index", at.0));
        }
        Ok(())
    }

    pub(super) fn birth(&mut self, directory: InodeId, at: Time, name: &[u8]) -> Result<(), TableError> {
        let edge = self.try_get_row::<pb::EdgeRow>(&schema::living_key(directory, name))?;
        if edge.is_none_or(|edge| edge.created_at != at.0) || self.index(directory)?.is_none() {
            let name = name.escape_ascii();
            self.find(
                28,
                format_args!("'{name}' in {directory} has a stray index row for a creation at {}", at.0),
            );
        }
        Ok(())
    }

    pub(super) fn death(&mut self, directory: InodeId, at: Time, name: &[u8]) -> Result<(), TableError> {
        if !self.exists(&schema::dead_key(directory, name, at))? || self.index(directory)?.is_none() {
            let name = name.escape_ascii();
            self.find(
                28,
                format_args!("'{name}' in {directory} has a stray index row for a deletion at {}", at.0),
            );
        }
        Ok(())
    }
}
