//! Checks the version states of entries (SH-29).

use eggs_machine::TableError;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, Time, pb};

use super::Checker;
use crate::{schema, versions};

impl Checker<'_> {
    pub(super) fn living_version(&mut self, what: &str, row: &pb::EdgeRow) {
        let Some(state) = row.version else { return };
        self.state(what, state, row.created_at);
        if !versions::is_object(row) {
            self.find(29, format_args!("{what} has a version state, but is not a regular file"));
        }
        if state.is_marker || state.is_dropped {
            self.find(
                29,
                format_args!("{what} is a live entry, but is a delete marker or a dropped version"),
            );
        }
    }

    pub(super) fn dead_version(
        &mut self,
        what: &str,
        row: &pb::DeadEdgeRow,
        died_at: Time,
    ) -> Result<(), TableError> {
        let Some(state) = row.version else { return Ok(()) };
        self.state(what, state, row.created_at);
        if !(row.owned || versions::has_left(row)) || !InodeId(row.target).is_file() {
            self.find(29, format_args!("{what}, has a version state, but does not own a regular file"));
        }
        if !state.is_marker {
            return Ok(());
        }
        let file = self.try_get_row::<pb::FileRow>(&schema::file_key(InodeId(row.target)))?;
        if row.created_at != died_at.0 || file.is_none_or(|file| file.size != 0) {
            self.find(
                29,
                format_args!(
                    "{what}, is a delete marker, but was once a live entry or does not point to an empty file"
                ),
            );
        }
        Ok(())
    }

    fn state(&mut self, what: &str, state: pb::VersionState, created_at: u64) {
        if self.meta.level < LEVEL_0_4_0 {
            self.find(29, format_args!("{what} has a version state below level {LEVEL_0_4_0}"));
        }
        if state.since > created_at {
            self.find(
                29,
                format_args!("{what} has been a version since {}, which is after its creation", state.since),
            );
        }
    }
}
