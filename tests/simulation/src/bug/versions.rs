//! Bugs that wrongly remove versions of keys.

use eggs_client_core::retention::{Noncurrent, Rule};
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::{InodeId, Time, pb};
use eggs_shard_core::schema::{dead_key, living_key};

use super::{Bug, edit};

/// Changes the collector's rule for a directory.
pub(crate) fn spoil_rule(bug: Option<Bug>, rule: &mut Rule) {
    let is_removed = rule.noncurrent.times().all(|time| time.left != Time::MAX);
    if bug == Some(Bug::IgnoreNoncurrent) || (bug == Some(Bug::RemovedLosesVersions) && is_removed) {
        rule.noncurrent = Noncurrent::default();
    }
}

/// Removes the locks from the dropped version, to implement [`Bug::DropIgnoresLock`].
pub(super) fn unlock<T: Table + ?Sized>(tx: &mut Tx<'_, T>, op: &pb::DropVersion) -> Result<(), TableError> {
    let Some(entry) = &op.dropped else { return Ok(()) };
    let directory = InodeId(op.directory);
    let unlocked = |state: Option<pb::VersionState>| {
        pb::VersionState { locked_until: 0, has_legal_hold: false, ..state? }.if_set()
    };
    if entry.died_at == 0 {
        let key = living_key(directory, &entry.name);
        return edit(tx, &key, |row: &mut pb::EdgeRow| row.version = unlocked(row.version));
    }
    let key = dead_key(directory, &entry.name, Time(entry.died_at));
    edit(tx, &key, |row: &mut pb::DeadEdgeRow| row.version = unlocked(row.version))
}
