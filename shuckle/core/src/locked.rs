//! Locked snapshots (BK-7, ADR 0061) and object locks (ADR 0081) in the registry.
//!
//! A snapshot lock is a date in the snapshot's row and is stored nowhere else, so shards and the coordinator
//! ask the registry before each purge by a login. Object locks are stored in the shards, which report here
//! when their last lock ends.
//!
//! While any lock is in effect, requests that could destroy contents in other ways require the cluster secret
//! ([`guarded`]).

use std::collections::BTreeSet;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::flags::{LOST, STALE};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::locked::needs_secret;
use eggs_proto::text::utc_minute;
use eggs_proto::{Date, Message, RegistryError, ServiceError, Time, pb};
use pb::change_backups::Change as BackupChange;
use pb::change_export::Change as ExportChange;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;
use pb::registry_request::Op;

use crate::backups::settings::gives_up_backups;
use crate::health::{Health, Step};
use crate::machine::RequestAbort;
use crate::pins::list_pins;
use crate::schema;

pub(crate) fn holds(pin: &pb::Pin, now: Date) -> bool {
    now.0 < pin.locked_until
}

/// Locks a snapshot at least until `until`, and extends its lifetime to match. Returns whether the snapshot
/// changed.
pub(crate) fn raise(pin: &mut pb::Pin, until: u64) -> bool {
    if until <= pin.locked_until {
        return false;
    }
    pin.locked_until = until;
    if pin.until != 0 {
        pin.until = pin.until.max(until);
    }
    true
}

/// Returns the snapshot whose lock ends last, or `None` if no lock exists at `now`, which is the log's time.
///
/// # Errors
/// If the table cannot be read.
pub fn longest_lock(view: &dyn Table, now: Time) -> Result<Option<pb::Pin>, TableError> {
    Ok(longest_of(&list_pins(view, now)?).cloned())
}

/// Like [`longest_lock`], but for snapshots that were already read.
pub fn longest_of(all: &pb::ListPinsReply) -> Option<&pb::Pin> {
    all.pins.iter().filter(|pin| pin.is_locked()).max_by_key(|pin| pin.locked_until)
}

/// Returns a human-readable description of what is locked in the cluster, or `None` if nothing is.
pub fn lock_text(all: &pb::ListPinsReply) -> Option<String> {
    let of_objects = || {
        let until = Time(all.objects_locked_until);
        (!until.is_unset()).then(|| format!("files have object locks until {}", utc_minute(until)))
    };
    longest_of(all).map(pb::Pin::lock_text).or_else(of_objects)
}

/// Handles [`pb::AllowLock`] after the I/O shell has verified that the directory has the `object-lock`
/// policy.
pub(crate) fn allow(view: &dyn Table, op: &pb::AllowLock) -> Result<Step, RequestAbort> {
    // A legal hold has no date, but the map must show that there are locks.
    let until = op.until.max(1);
    if op.search != 0 {
        crate::level::reached(view, eggs_proto::limits::LEVEL_0_5_0, "ending the guards of broken locks is")?;
        return Ok(crate::health::log(Command::SearchLocks(pb::AllowLock { until, ..*op })));
    }
    let meta = meta_with_locks(view)?;
    if until <= meta.objects_locked_until && !(1..until).contains(&meta.locked_during_search) {
        return Ok(Step::Answer(Reply::Registered(pb::Registered::default())));
    }
    Ok(Step::Log(pb::RegistryCommand {
        command: Some(Command::RaiseObjectsLockedUntil(until)),
        ..Default::default()
    }))
}

pub(crate) fn raise_for_objects(tx: &mut Tx<'_>, until: u64) -> Result<Reply, RequestAbort> {
    let mut meta = meta_with_locks(&*tx)?;
    meta.objects_locked_until = meta.objects_locked_until.max(until);
    if meta.locked_during_search != 0 {
        meta.locked_during_search = meta.locked_during_search.max(until);
    }
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn note_search(tx: &mut Tx<'_>, op: pb::AllowLock) -> Result<Reply, RequestAbort> {
    let mut meta = meta_with_locks(&*tx)?;
    match (op.search(), std::mem::take(&mut meta.locked_during_search)) {
        // Another search for the latest lock date has finished first, so ignore this result.
        (pb::LockSearch::Ends, 0) => {}
        (pb::LockSearch::Ends, asked) => meta.objects_locked_until = asked.max(op.until),
        (_, asked) => meta.locked_during_search = asked.max(1),
    }
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}

fn meta_with_locks(view: &dyn Table) -> Result<pb::RegistryMetaRow, RequestAbort> {
    let meta = schema::meta(view)?.filter(|meta| meta.level >= LEVEL_0_4_0);
    Ok(meta.ok_or_else(|| RegistryError::Malformed.with("command"))?)
}

/// Builds the reply to [`pb::CheckPurge`] when there are only object locks on files, which shards check
/// themselves. The reply still names the lock, because releasing a reference to shared data could destroy
/// bytes that a locked file uses. Such a reply must include the instants of all snapshots.
pub fn with_object_locks(entries: &[pb::DeadEntry], all: &pb::ListPinsReply, lock: String) -> pb::PurgeCheck {
    let instants = all.pins.iter().map(|pin| pin.instant).collect::<BTreeSet<_>>();
    pb::PurgeCheck { lock, pinned: Vec::from_iter(instants), ..without_locks(entries, all.purge_fence) }
}

/// Builds the reply to [`pb::CheckPurge`] when no lock exists. An entry that is deleted after `purge_fence`
/// could end up in a snapshot that is locked before the purge is applied (GC-14), so the reply reports that
/// entry as not existing yet.
pub fn without_locks(entries: &[pb::DeadEntry], purge_fence: u64) -> pb::PurgeCheck {
    let later = entries.iter().filter(|entry| entry.died_at > purge_fence);
    let missing = |entry: &pb::DeadEntry| pb::Spared { entry: Some(entry.clone()), ..Default::default() };
    pb::PurgeCheck { spared: later.map(missing).collect(), ..Default::default() }
}

/// Returns a description of the request if it requires the cluster secret while a snapshot or object lock is
/// in effect.
pub fn guarded(op: &Op) -> Option<&'static str> {
    match op {
        // A host that joins gets the cluster secret.
        Op::Invite(_) => Some("inviting a host"),
        // NO_READ and DECOMMISSIONED make the disk's blocks unavailable, and NO_WRITE stops repairs.
        Op::SetFlags(op) if op.set != 0 => Some("removing or flagging a disk that works"),
        // Confirming a clock that is ahead would make the locks expire early.
        Op::PauseCollection(op) if op.trusts_clock => Some("confirming the clocks"),
        // Only a forced change is guarded, because an unforced change preserves the group's number of
        // replicas.
        Op::SetReplicas(op) if op.force => Some("changing replicas by force"),
        // An export deletes objects, and a different spelling of an address could point it at the cluster's
        // own bucket.
        Op::ChangeExport(pb::ChangeExport { change: Some(ExportChange::Add(_)) }) => Some("adding an export"),
        // Adding the bucket again can shorten the time for which it keeps backups.
        Op::ChangeBackups(pb::ChangeBackups {
            change: Some(BackupChange::AddBucket(_) | BackupChange::RemoveBucket(_)),
        }) => Some("changing the backup bucket"),
        Op::ChangeBackups(pb::ChangeBackups {
            change: Some(BackupChange::NoteNewer(_) | BackupChange::DiscardNewer(_)),
        }) => Some("discarding a backup"),
        _ => None,
    }
}

impl Health {
    /// Returns the error if a lock forbids this request for a caller without the cluster secret. `now` is on
    /// the monotonic clock, and `time` is the log's time.
    ///
    /// # Errors
    /// If the table cannot be read.
    pub fn refusal_for_lock(
        &self,
        view: &dyn Table,
        op: &Op,
        now: Time,
        date: Date,
    ) -> Result<Option<pb::Error>, TableError> {
        let Some(purpose) = guarded(op) else { return Ok(None) };
        let Some(lock) = lock_text(&list_pins(view, date.as_time())?) else { return Ok(None) };
        if let Op::ChangeBackups(op) = op
            && !gives_up_backups(view, op)?
        {
            return Ok(None);
        }
        if let Op::SetFlags(op) = op {
            let map = self.map(view, now, false)?;
            let mut working = map.block_services.iter().filter(|disk| disk.flags & (STALE | LOST) == 0);
            // Removing a disk that is down is allowed, because it starts the repair. The exception is a new
            // leader that has not received any disk's heartbeat yet, because a login can force a leader
            // change.
            if !map.listening && !working.any(|disk| op.block_services.contains(&disk.id)) {
                return Ok(None);
            }
        }
        let message = needs_secret(purpose, &lock);
        Ok(Some(pb::Error { message, ..RegistryError::Unauthorized.bare() }))
    }
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use eggs_proto::InodeId;

    use super::*;
    use crate::access::tests::upgraded_cluster;
    use crate::machine::tests::apply;

    /// 2023-11-14 22:13:20.
    const NOW: u64 = 1_700_000_000_000_000_000;
    const HOUR: u64 = 3_600_000_000_000;

    fn cluster_at(level: u32) -> MemoryTable {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, Command::RaiseLevel(pb::RaiseLevel { level }));
        table
    }

    fn put(instant: u64, until: u64, locked_until: u64) -> Command {
        let pin = pb::Pin { name: "s".to_owned(), directory: InodeId::ROOT.0, ..Default::default() };
        let pin = Some(pb::Pin { instant, until, locked_until, ..pin });
        Command::PutPin(pb::PutPin { pin, is_of_now: false })
    }

    fn delete(breaks_lock: bool) -> Command {
        let op = pb::DeletePin { name: "s".to_owned(), directory: InodeId::ROOT.0, ..Default::default() };
        Command::DeletePin(pb::DeletePin { breaks_lock, ..op })
    }

    #[test]
    fn lock_can_only_be_extended_and_keeps_its_snapshot() {
        let mut table = cluster_at(LEVEL_0_4_0);
        let hours = |count: u64| NOW + count * HOUR;
        // Each case is a command, and the resulting end time of both the snapshot and its lock.
        for (command, ends) in [
            (put(NOW, NOW + 1, hours(2)), hours(2)),
            (put(NOW, NOW + 1, 0), hours(2)),
            (put(NOW, hours(1), hours(1)), hours(2)),
            (put(NOW - 1, 0, 0), hours(2)),
            (delete(false), hours(2)),
            (put(NOW, 0, hours(3)), hours(3)),
        ] {
            apply(&mut table, NOW, command.clone());
            let pin = longest_lock(&table, Time(ends - 1)).unwrap().unwrap();
            assert_eq!((pin.instant, pin.until, pin.locked_until), (NOW, ends, ends), "{command:?}");
        }
        let Reply::Error(refusal) = apply(&mut table, NOW, delete(false)) else { panic!("it was removed") };
        assert_eq!(refusal.message, "permission denied: the snapshot s is locked until 2023-11-15 01:13 UTC");
        assert!(matches!(apply(&mut table, NOW, delete(true)), Reply::Pin(_)));
    }

    #[test]
    fn snapshot_without_expiry_outlives_its_lock() {
        let mut table = cluster_at(LEVEL_0_4_0);
        apply(&mut table, NOW, put(NOW, 0, 0));
        apply(&mut table, NOW, put(NOW, NOW + HOUR, NOW + HOUR));
        assert!(matches!(apply(&mut table, NOW + HOUR - 1, delete(false)), Reply::Error(_)));
        assert_eq!(longest_lock(&table, Time(NOW + HOUR)).unwrap(), None);
        assert_eq!(list_pins(&table, Time(NOW + HOUR)).unwrap().pins.len(), 1);
        assert!(matches!(apply(&mut table, NOW + HOUR, delete(false)), Reply::Pin(_)));
    }

    #[test]
    fn locks_wait_until_all_hosts_are_upgraded() {
        let mut table = cluster_at(LEVEL_0_4_0 - 1);
        assert!(crate::pins::request(&table, put(NOW, 0, NOW + HOUR)).is_err());
        apply(&mut table, NOW, put(NOW, 0, NOW + HOUR));
        assert_eq!(longest_lock(&table, Time(NOW)).unwrap(), None, "replicas of 0.3.0 store none");
    }

    #[test]
    fn the_cluster_is_locked_until_the_last_object_lock_ends() {
        let mut table = cluster_at(LEVEL_0_4_0);
        let lock_at = |table: &MemoryTable, now: u64| lock_text(&list_pins(table, Time(now)).unwrap());
        assert_eq!(lock_at(&table, NOW), None);
        for until in [NOW + 2 * HOUR, NOW + HOUR] {
            apply(&mut table, NOW, Command::RaiseObjectsLockedUntil(until));
        }
        assert_eq!(
            lock_at(&table, NOW + HOUR).unwrap(),
            "files have object locks until 2023-11-15 00:13 UTC"
        );
        assert_eq!(lock_at(&table, NOW + 2 * HOUR), None);
        let is_logged = |until| {
            matches!(allow(&table, &pb::AllowLock { directory: 1, until, search: 0 }), Ok(Step::Log(_)))
        };
        assert_eq!([0, NOW + 2 * HOUR, NOW + 3 * HOUR].map(is_logged), [false, false, true]);

        let mut older = cluster_at(LEVEL_0_4_0 - 1);
        apply(&mut older, NOW, Command::RaiseObjectsLockedUntil(NOW + HOUR));
        assert_eq!(lock_at(&older, NOW), None, "replicas of 0.3.0 store nothing");
    }

    #[test]
    fn purge_spares_entries_deleted_after_the_time_of_the_check() {
        let entries = [5, 6].map(|died_at| pb::DeadEntry { died_at, ..Default::default() });
        let spared = without_locks(&entries, 5).spared;
        assert_eq!(spared, [pb::Spared { entry: Some(entries[1].clone()), ..Default::default() }]);
    }
}
