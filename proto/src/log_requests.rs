//! Helpers for backup and restore requests, shared by the shards and the coordinator.

use crate::limits::{NUMBER_END, SHARDS, SKIPPED_BY_RESTORE, SKIPPED_NUMBERS};
use crate::{GroupId, pb};

impl pb::ReadLog {
    /// Checks a request that was sent to the leader of `group`.
    ///
    /// # Errors
    /// Returns a description of what is wrong with the request.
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
    /// Returns how many ids of each kind are skipped. More than [`RESTORES_MAX`](crate::limits::RESTORES_MAX)
    /// restores may exhaust the shorter id counters, but never bring the 64-bit counters near overflow.
    pub fn count(&self) -> u64 {
        match self.restores {
            0 => SKIPPED_NUMBERS,
            restores => u64::from(restores).saturating_mul(SKIPPED_BY_RESTORE).min(NUMBER_END),
        }
    }
}
