//! Garbage waits until no promised backup names it (BK-2).
//!
//! An expired file says when it has expired, and the janitor sends the *horizon* up to which garbage may be
//! erased. For disks that is seconds old, so a listing just passes over the rows that wait.
//!
//! The horizon of buckets is a week old. So an object that waits only for that is *deferred*: it is listed on
//! the block service 0, and to forget it there moves it to a new expired row. Such rows have the ids of
//! symlinks, which no other eden file has. They come after all others, in the order of their times, so a
//! listing stops at the first one that waits, and the search for writers reads none.

use eggs_machine::TableError;
use eggs_proto::limits::LEVEL_NEEDS;
use eggs_proto::{InodeId, InodeType, ShardId, pb};

use crate::context::Context;
use crate::ops::purge_file::NO_WRITER;
use crate::{eden, schema};

/// No cluster has this block service.
pub(crate) const NO_SERVICE: u64 = 0;

/// Which blocks of an expired file must stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    Nothing,
    Objects,
    All,
}

impl Waiting {
    /// A file that has expired below level 4 has no time. Backups begin with the cluster's level, which a
    /// shard gets later, so it waits for a backup that has that change.
    pub fn of(row: &pb::EdenRow, meta: &pb::ShardMetaRow, horizon: Option<pb::GarbageHorizon>) -> Waiting {
        let expired_by =
            if meta.level < LEVEL_NEEDS { u64::MAX } else { row.expired_at.max(meta.expiries_since) };
        match horizon {
            Some(horizon) if expired_by > horizon.disks => Waiting::All,
            Some(horizon) if expired_by > horizon.buckets => Waiting::Objects,
            _ => Waiting::Nothing,
        }
    }
}

/// Whether the row of this eden file has deferred objects.
pub(crate) fn is_deferred(file: InodeId) -> bool {
    file.is_symlink()
}

/// The key after those of all other eden files.
pub(crate) fn first_deferred_key() -> Vec<u8> {
    schema::eden_key(InodeId::new(InodeType::Symlink, ShardId(0), 0))
}

impl Context<'_, '_> {
    /// Whether garbage has times, and can be deferred.
    pub fn has_horizon(&self) -> bool {
        self.meta().level >= LEVEL_NEEDS
    }

    /// Stores a file whose blocks become garbage now. Nothing else makes an expired row, and none gets more
    /// garbage later.
    pub fn put_expired(&mut self, file: InodeId, row: pb::EdenRow) -> Result<(), TableError> {
        let expired_at = if self.has_horizon() { self.time.0 } else { 0 };
        self.put(schema::eden_key(file), &pb::EdenRow { expired: true, expired_at, ..row })
    }

    /// Lists objects that other rows have given up under `file`, which is a new id of a symlink.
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
