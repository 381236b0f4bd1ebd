//! Object locks and legal holds (SH-31, ADR 0081).
//!
//! A lock is stored in the directory entry that owns the file, so every operation that would detach the file
//! from that entry checks the lock when it is applied. Unlink and replace need no check, because the deleted
//! entry keeps both the file and the lock.
//!
//! A shard does not know inherited policies. Before the leader logs a lock, it therefore sends the request's
//! [`questions`] to the registry, and [`refuse`]s whatever the registry does not allow. [`AllowedLocksCache`]
//! caches the answers. [`renames`] of directories are checked in the same way.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_machine::{Table, TableError};
use eggs_proto::access::Role;
use eggs_proto::limits::{BATCH_OPS_MAX, LEVEL_0_5_0};
use eggs_proto::pb::write_op::Op;
use eggs_proto::properties::{NOTED, RECORD, USER};
use eggs_proto::retention::Lifetime;
use eggs_proto::{Date, InodeId, ServiceError, ShardError, Time, pb};

use crate::context::{ApplyContext, OpError, read_meta};
use crate::rights::Rights;
use crate::schema;

/// Dates sent to the registry are rounded up to a multiple of this, so that a stream of uploads with the same
/// retention costs the registry one write per interval.
const ROUNDING_NS: u64 = 60_000_000_000;
/// Lifetime of a cached answer. Files can still be locked for this long after the `object-lock` policy is
/// unset.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);
/// The cache is cleared when it reaches this many directories.
const DIRECTORIES_MAX: usize = 4096;

impl ApplyContext<'_, '_> {
    /// Fails if an object lock or legal hold in `state` forbids detaching the file from its directory entry.
    pub fn check_unlocked(&self, state: Option<pb::VersionState>) -> Result<(), OpError> {
        Ok(state.unwrap_or_default().check_unlocked(self.lock_date())?)
    }

    /// Copies an object lock to the row of the locked file, so that attribute changes can check the lock.
    pub fn note_lock(&mut self, file: InodeId, state: pb::VersionState) -> Result<(), TableError> {
        let key = schema::file_key(file);
        let row: Option<pb::FileRow> = schema::get(&*self.tx, &key)?;
        let Some(row) = row.filter(|_| self.meta().level >= LEVEL_0_5_0) else { return Ok(()) };
        let pb::VersionState { locked_until, has_legal_hold, .. } = state;
        let lock = Some(pb::VersionState { locked_until, has_legal_hold, ..Default::default() });
        self.put(key, &pb::FileRow { lock, ..row })
    }

    /// Refuses to change the S3 modification time or metadata of a locked version. Clients that encrypt store
    /// their keys in the metadata.
    pub fn check_locked_metadata(&self, file: &pb::FileRow, op: &pb::SetAttributes) -> Result<(), OpError> {
        let set = op.set_xattrs.iter().filter(|xattr| !file.xattrs.contains(xattr)).map(|xattr| &xattr.name);
        let changes_metadata = set
            .chain(&op.remove_xattrs)
            .any(|name| name.starts_with(USER.as_bytes()) || name == RECORD || name == NOTED);
        let changes_time = op.mtime.is_some_and(|mtime| mtime != file.mtime);
        self.check_unlocked(file.lock.filter(|_| changes_metadata || changes_time))
    }

    /// Returns the time against which lock expiry is checked.
    pub fn lock_date(&self) -> Date {
        self.date.unwrap_or(Date::uncorrected(self.time))
    }
}

/// Returns the directory in which an operation adds an object lock or a legal hold, and the lock's expiry
/// date. Releasing a legal hold needs no policy.
fn locks_in(op: &pb::WriteOp) -> Option<(u64, u64)> {
    let (directory, until, has_legal_hold) = match op.op.as_ref()? {
        Op::LockVersion(op) => (op.directory, op.until, op.legal_hold == Some(true)),
        Op::PutSmall(pb::PutSmall { directory, new_version: Some(new), .. })
        | Op::LinkEden(pb::LinkEden { directory, new_version: Some(new), .. }) => {
            (*directory, new.locked_until, new.has_legal_hold)
        }
        _ => return None,
    };
    (until != 0 || has_legal_hold).then_some((directory, until))
}

/// Returns the object locks that the registry must allow for a request, as one query per directory.
pub fn questions(write: &pb::Write) -> Vec<pb::AllowLock> {
    let mut dates = BTreeMap::<u64, u64>::new();
    // Ignore the rest of an oversized batch, which `prepare` refuses anyway.
    for (directory, until) in write.ops.iter().take(BATCH_OPS_MAX).filter_map(locks_in) {
        let latest = dates.entry(directory).or_default();
        *latest = until.div_ceil(ROUNDING_NS).saturating_mul(ROUNDING_NS).max(*latest);
    }
    dates.into_iter().map(|(directory, until)| pb::AllowLock { directory, until, search: 0 }).collect()
}

/// Checks that a user with grants may ask the registry to allow an object lock. The check must come first,
/// because once the registry has allowed a lock, it treats the cluster as having locked objects even if the
/// operation is refused later.
///
/// # Errors
/// Fails if the user is not a writer of the directory, or the state cannot be read.
pub fn check_writer(view: &dyn Table, reach: &pb::Reach, directory: InodeId) -> Result<(), pb::Error> {
    let rights = Rights { reach, role: Role::Writer };
    match crate::areas::of(view, directory).map_err(|error| ShardError::Internal.with(error))? {
        Some(areas) if rights.covers(&areas) => Ok(()),
        Some(_) => Err(rights.refusal()),
        None => Err(ShardError::NotFound.with(format_args!("directory {directory}"))),
    }
}

/// Refuses the operations of a prepared command that add a lock in one of the `refused` directories.
pub fn refuse(command: &mut pb::ShardCommand, refused: &BTreeMap<u64, pb::Error>) {
    for chosen in &mut command.ops {
        if let Some((directory, _)) = chosen.op.as_ref().and_then(locks_in)
            && let Some(refusal) = refused.get(&directory)
        {
            chosen.refused = Some(refusal.clone());
        }
    }
}

/// Returns the names that an operation renames or removes, as queries for the registry. The target inodes are
/// not filled in yet.
pub fn renames(op: &pb::WriteOp) -> Vec<pb::AllowMove> {
    let leaves = |directory, name: &Bytes, new_name: &Bytes| pb::AllowMove {
        directory,
        name: name.clone(),
        new_directory: directory,
        new_name: new_name.clone(),
        ..Default::default()
    };
    let ends =
        |directory, name: &Bytes| pb::AllowMove { directory, name: name.clone(), ..Default::default() };
    match &op.op {
        Some(Op::Rename(op)) => vec![leaves(op.directory, &op.old_name, &op.new_name)],
        Some(Op::Exchange(op)) => vec![
            leaves(op.directory, &op.name, &op.other_name),
            leaves(op.directory, &op.other_name, &op.name),
            ends(op.directory, &op.name),
            ends(op.directory, &op.other_name),
        ],
        Some(Op::LocalRmdir(op)) => vec![ends(op.parent, &op.name)],
        _ => Vec::new(),
    }
}

/// Returns only the renames that the registry must allow, with their targets filled in.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn of_directories(
    view: &dyn Table,
    mut renames: Vec<pb::AllowMove>,
) -> Result<Vec<pb::AllowMove>, TableError> {
    for rename in &mut renames {
        let entry: Option<pb::EdgeRow> =
            schema::get(view, &schema::living_key(InodeId(rename.directory), &rename.name))?;
        rename.target = entry.map_or(0, |entry| entry.target);
        if rename.new_directory == 0 {
            let row: Option<pb::DirectoryRow> =
                schema::get(view, &schema::directory_key(InodeId(rename.target)))?;
            let has_policy = row.and_then(|row| Lifetime::ObjectLock.in_policies(&row.policies?)).is_some();
            rename.target = if has_policy { rename.target } else { 0 };
        }
    }
    renames.retain(|rename| InodeId(rename.target).is_directory());
    Ok(renames)
}

/// Refusals, keyed by directory and name.
pub type RefusedRenames = BTreeMap<(u64, Bytes), pb::Error>;

/// Marks the `refused` renames in a prepared command.
pub fn refuse_renames(command: &mut pb::ShardCommand, refused: &RefusedRenames) {
    if refused.is_empty() {
        return;
    }
    for chosen in &mut command.ops {
        let refusal = chosen
            .op
            .iter()
            .flat_map(renames)
            .find_map(|rename| refused.get(&(rename.directory, rename.name)));
        chosen.refused = chosen.refused.take().or(refusal.cloned());
    }
}

/// Sets the date against which a command checks the expiry of object locks, if the feature level guarantees
/// that all replicas use that date.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn set_date(
    view: &dyn Table,
    command: &mut pb::ShardCommand,
    date: Option<Date>,
) -> Result<(), TableError> {
    if let Some(date) = date
        && read_meta(view)?.level >= LEVEL_0_5_0
    {
        command.date = date.0;
    }
    Ok(())
}

/// A cache of the locks that the registry has recently allowed.
#[derive(Debug, Default)]
pub struct AllowedLocksCache(BTreeMap<u64, Permission>);

#[derive(Debug)]
struct Permission {
    asked_at: Time,
    until: u64,
}

impl AllowedLocksCache {
    pub fn covers(&self, question: pb::AllowLock, now: Time) -> bool {
        let known = self.0.get(&question.directory);
        known.is_some_and(|known| now.since(known.asked_at) < REMEMBERED_FOR && question.until <= known.until)
    }

    pub fn add(&mut self, question: pb::AllowLock, asked_at: Time) {
        if self.0.len() >= DIRECTORIES_MAX {
            self.0.clear();
        }
        let until = self.0.get(&question.directory).map_or(0, |known| known.until).max(question.until);
        self.0.insert(question.directory, Permission { asked_at, until });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(directory: u64, until: u64, legal_hold: Option<bool>) -> pb::WriteOp {
        pb::WriteOp {
            op: Some(Op::LockVersion(pb::LockVersion { directory, entry: None, until, legal_hold })),
        }
    }

    #[test]
    fn registry_is_asked_once_per_directory_and_not_for_ending_legal_hold() {
        let ops = vec![
            lock(1, ROUNDING_NS + 1, None),
            lock(1, 5, None),
            lock(2, 0, Some(true)),
            lock(3, 0, Some(false)),
            lock(4, u64::MAX, Some(false)),
        ];
        let asked = questions(&pb::Write { ops: ops.clone(), ..Default::default() });
        let asked = asked.iter().map(|question| (question.directory, question.until)).collect::<Vec<_>>();
        assert_eq!(asked, [(1, 2 * ROUNDING_NS), (2, 0), (4, u64::MAX)]);

        let ops = ops.into_iter().map(|op| pb::ChosenOp { op: Some(op), ..Default::default() }).collect();
        let mut command = pb::ShardCommand { ops, ..Default::default() };
        refuse(&mut command, &[1, 3].map(|directory| (directory, ShardError::Malformed.bare())).into());
        let refused = command.ops.iter().map(|op| op.refused.is_some()).collect::<Vec<_>>();
        assert_eq!(refused, [true, true, false, false, false]);
    }

    #[test]
    fn cached_lock_approval_briefly_covers_earlier_dates_in_same_directory() {
        let question = |directory, until| pb::AllowLock { directory, until, search: 0 };
        let mut allowed = AllowedLocksCache::default();
        allowed.add(question(1, 100), Time(7));
        assert!(allowed.covers(question(1, 100), Time(8)));
        assert!(!allowed.covers(question(1, 101), Time(8)));
        assert!(!allowed.covers(question(2, 0), Time(8)));
        assert!(!allowed.covers(question(1, 0), Time(7).saturating_add(REMEMBERED_FOR)));
    }
}
