//! Keeps garbage until no retained backup refers to it (BK-2).
//!
//! An expired file records when it expired, and the janitor sends the *horizon* up to which garbage may be
//! erased. The horizon for disks is only seconds old, so a listing simply skips the rows that must wait.
//!
//! The horizon for buckets is a week old, so an object that waits only for that horizon is *deferred*. It is
//! listed on block service 0, and forgetting it there moves it to a new expired row. Such rows have symlink
//! ids, which no other eden file has. They sort after all other rows, in time order. A listing can therefore
//! stop at the first one that must wait, and the search for writers never reads them.

use eggs_machine::TableError;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, InodeType, ShardId, pb};

use crate::context::ApplyContext;
use crate::ops::purge_file::NO_WRITER;
use crate::{eden, schema};

/// A block service id that no cluster uses.
pub(crate) const NO_SERVICE: u64 = 0;

/// The blocks of an expired file that must not be erased yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GarbageWait {
    Nothing,
    Objects,
    All,
}

impl GarbageWait {
    /// Determines which blocks of an expired file's `row` must wait for backups before they are erased. A
    /// file that expired below feature level 4 has no expiry time. Backups start when the cluster reaches
    /// that level, which a shard reaches later, so such a file waits for a backup that includes the shard's
    /// level change.
    pub fn of(
        row: &pb::EdenRow,
        meta: &pb::ShardMetaRow,
        horizon: Option<pb::GarbageHorizon>,
    ) -> GarbageWait {
        let expired_by =
            if meta.level < LEVEL_0_4_0 { u64::MAX } else { row.expired_at.max(meta.expiries_since) };
        match horizon {
            Some(horizon) if expired_by > horizon.disks => GarbageWait::All,
            Some(horizon) if expired_by > horizon.buckets => GarbageWait::Objects,
            _ => GarbageWait::Nothing,
        }
    }
}

/// Returns whether the row of this unfinished (eden) file lists bucket objects whose erasure is deferred.
pub(crate) fn is_deferred(file: InodeId) -> bool {
    file.is_symlink()
}

/// Returns the first key of the rows that list objects with deferred erasure. These sort after all other
/// unfinished (eden) files.
pub(crate) fn first_deferred_key() -> Vec<u8> {
    schema::eden_key(InodeId::new(InodeType::Symlink, ShardId(0), 0))
}

impl ApplyContext<'_, '_> {
    /// Returns whether garbage has expiry times and can be deferred.
    pub fn has_horizon(&self) -> bool {
        self.meta().level >= LEVEL_0_4_0
    }

    /// Stores a file whose blocks become garbage now. This is the only place that creates an expired row, and
    /// such a row never gains more garbage.
    pub fn put_expired(&mut self, file: InodeId, row: pb::EdenRow) -> Result<(), TableError> {
        let expired_at = if self.has_horizon() { self.time.0 } else { 0 };
        self.put(schema::eden_key(file), &pb::EdenRow { expired: true, expired_at, ..row })
    }

    /// Records bucket objects that were removed from other garbage rows under `file`, for deferred erasure.
    /// `file` must be a new symlink id.
    pub fn defer(&mut self, file: InodeId, objects: &[pb::Block]) -> Result<(), TableError> {
        if objects.is_empty() {
            self.count_gone(file);
            return Ok(());
        }
        self.recount(file, &[], objects)?;
        let row = pb::EdenRow {
            cookie: NO_WRITER,
            deadline: self.time.0,
            note: "objects that a backup names".to_owned(),
            created_at: self.time.0,
            garbage: objects.iter().map(eden::garbage).collect(),
            ..Default::default()
        };
        self.put_expired(file, row)
    }
}
