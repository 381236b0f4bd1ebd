//! What shards and the coordinator both need to know of the requests that backups and restores make.

use crate::limits::{NUMBER_END, SHARDS, SKIPPED_BY_RESTORE, SKIPPED_NUMBERS};
use crate::{GroupId, pb};

impl pb::ReadLog {
    /// Checks a request that was sent to the leader of `group`.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn check(&self, group: GroupId) -> Result<(), &'static str> {
        let first = match (self.groups.first(), &self.snapshot) {
            (Some(cursor), None) => cursor.group,
            (None, Some(cursor)) => cursor.group,
            _ => return Err("a read of the log needs either groups or a snapshot"),
        };
        if first != u32::from(group.0) {
            return Err("a read of the log must begin with the group to which it is sent");
        }
        if self.groups.len() > usize::from(SHARDS) {
            return Err("a read of the log names too many groups");
        }
        Ok(())
    }
}

impl pb::SkipNumbers {
    /// How many ids of each kind are left out. More than [`RESTORES_MAX`](crate::limits::RESTORES_MAX)
    /// restores may use up the short counters, and never bring those of 64 bits near their end.
    pub fn count(&self) -> u64 {
        match self.restores {
            0 => SKIPPED_NUMBERS,
            restores => u64::from(restores).saturating_mul(SKIPPED_BY_RESTORE).min(NUMBER_END),
        }
    }
}
