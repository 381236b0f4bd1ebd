//! Snapshots: directories that can be read as they were at an instant, regardless of retention policies
//! (RG-22).
//!
//! A snapshot is one row, however large the directory is. The garbage collector reads all snapshots before it
//! removes anything. It removes only entries that were deleted before the oldest instant that a new snapshot
//! can have, so collection and snapshot creation never wait for each other. A purge cannot wait that long, so
//! it raises a timestamp called the fence, and no later snapshot of "now" is older than that fence (GC-14).

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_machine::{ByRef, Table, TableError, Tx};
use eggs_proto::limits::{
    CLOCK_AHEAD_MAX, GRACE, LEVEL_0_4_0, LEVEL_0_5_0, PINS_MAX, SNAPSHOTS_BYTES_MAX, SNAPSHOTS_MAX,
};
use eggs_proto::{Date, Message, RegistryError, ServiceError, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::level::{reached, upgraded};
use crate::machine::{RequestAbort, founding};
use crate::{locked, schema, validate};

/// Returns how far in the past a new snapshot's instant may be. This is less than the grace period, since
/// clocks differ.
pub fn reach(grace_ns: u64) -> Duration {
    let grace = if grace_ns == 0 { GRACE } else { Duration::from_nanos(grace_ns) };
    grace * 3 / 4
}

/// Returns all snapshots that have not expired, with expired locks cleared.
///
/// # Errors
/// If the table cannot be read.
pub fn list_pins<T: Table + ?Sized>(view: &T, now: Time) -> Result<pb::ListPinsReply, TableError> {
    list_pins_by(&ByRef(view), now, Date::uncorrected(now))
}

/// Like `list_pins`, but snapshots and locks expire against `date` instead of `now`.
///
/// # Errors
/// If the table cannot be read.
#[doc(hidden)]
pub fn list_pins_by(view: &dyn Table, now: Time, date: Date) -> Result<pb::ListPinsReply, TableError> {
    let mut pins = schema::pins(view)?;
    let ends_by = date_of_ends(view, date)?;
    let date = lock_date(view, date)?;
    pins.retain(|pin| !is_over(pin, ends_by) || locked::holds(pin, date));
    for pin in pins.iter_mut().filter(|pin| !locked::holds(pin, date)) {
        pin.locked_until = 0;
    }
    let pb::RegistryMetaRow { purge_fence, objects_locked_until, .. } =
        schema::meta(view)?.unwrap_or_default();
    let objects_locked_until = if date.0 < objects_locked_until { objects_locked_until } else { 0 };
    Ok(pb::ListPinsReply { pins, read_at: now.0, is_partial: false, purge_fence, objects_locked_until })
}

/// Returns the command, if any, that must be applied before snapshots are read for a purge of entries that
/// were deleted up to `until`. The command raises the purge fence (the earliest instant of a new snapshot of
/// the present) to `now`, so that one command serves a whole tree.
///
/// # Errors
/// If the table cannot be read.
pub fn fence_purge(
    view: &dyn Table,
    until: Time,
    now: Time,
) -> Result<Option<pb::RegistryCommand>, TableError> {
    let is_due =
        schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_0_4_0 && meta.purge_fence < until.0);
    Ok(is_due.then_some(pb::RegistryCommand {
        command: Some(Command::RaisePurgeFence(now.0)),
        ..Default::default()
    }))
}

pub(crate) fn raise_fence(tx: &mut Tx<'_>, until: u64) -> Result<Reply, RequestAbort> {
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    if meta.level < LEVEL_0_4_0 {
        return Err(RegistryError::Malformed.with("command").into());
    }
    meta.purge_fence = meta.purge_fence.max(until);
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Returns the date against which snapshots expire. No snapshot of a restored cluster expires before an admin
/// has reviewed the restore, because the restore may have run with a wrong clock, or in order to retrieve
/// that snapshot.
fn date_of_ends(view: &dyn Table, date: Date) -> Result<Date, TableError> {
    let has_level = schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_0_5_0);
    let unreviewed = schema::backup_settings(view)?.unreviewed.filter(|_| has_level);
    Ok(unreviewed.map_or(date, |restore| date.min(Date::uncorrected(Time(restore.cut)))))
}

fn lock_date(view: &dyn Table, date: Date) -> Result<Date, TableError> {
    Ok(crate::doubts::calendar(view)?.unwrap_or_default().lock_date(date))
}

pub(crate) fn is_over(pin: &pb::Pin, now: Date) -> bool {
    pin.until != 0 && pin.until <= now.0
}

/// Checks a request about snapshots or garbage collection.
pub(crate) fn request(view: &dyn Table, command: Command) -> Result<Step, RequestAbort> {
    upgraded(view, "snapshots and collection are")?;
    if let Command::PutPin(op) = &command {
        validate::put_pin(op)?;
        if op.locks() {
            reached(view, LEVEL_0_4_0, "locked snapshots are")?;
        }
    }
    Ok(log(command))
}

pub(crate) fn put(tx: &mut Tx<'_>, now: Time, date: Date, op: pb::PutPin) -> Result<Reply, RequestAbort> {
    validate::put_pin(&op)?;
    let meta = schema::meta(tx)?.ok_or_else(founding)?;
    let mut pin = pb::Pin { made_at: now.0, successor: 0, ..op.pin.unwrap_or_default() };
    let lock = std::mem::take(&mut pin.locked_until);
    if meta.level >= LEVEL_0_4_0 {
        locked::raise(&mut pin, lock);
    } else {
        pin.maker.clear();
    }
    pin.is_protected &= meta.level >= LEVEL_0_4_0;
    if op.is_of_now {
        pin.instant = pin.instant.max(meta.purge_fence);
    }
    if meta.level >= LEVEL_0_4_0 && is_of_removed_export(tx, &pin)? {
        return Err(RegistryError::NotFound.with("the export of this snapshot").into());
    }
    let lock_date = lock_date(tx, date)?;
    let date = date_of_ends(tx, date)?;
    let mut others = 0;
    let mut bytes = pin.encoded_len();
    let mut instants = BTreeSet::from([pin.instant]);
    for mut other in schema::pins(tx)? {
        if is_over(&other, date) && !locked::holds(&other, lock_date) {
            tx.delete(schema::pin_key(other.directory, &other.name))?;
        } else if (other.directory, &other.name) != (pin.directory, &pin.name) {
            others += 1;
            bytes += other.encoded_len();
            instants.insert(other.instant);
        } else if other.instant == pin.instant {
            // The request was repeated, or locks a snapshot that exists.
            if locked::raise(&mut other, pin.locked_until) {
                tx.put(schema::pin_key(other.directory, &other.name), other.encode_to_vec())?;
            }
            return Ok(Reply::Pin(other));
        } else {
            let message = format!("the directory already has a snapshot {}", pin.name);
            return Err(pb::Error { message, ..RegistryError::Conflict.bare() }.into());
        }
    }
    if others >= SNAPSHOTS_MAX || bytes > SNAPSHOTS_BYTES_MAX || instants.len() > PINS_MAX {
        let message = format!("there are {others} snapshots, and no more are possible: remove some");
        return Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into());
    }
    let oldest = now.0.saturating_sub(u64::try_from(reach(meta.grace_ns).as_nanos()).unwrap_or(u64::MAX));
    if !(oldest..=now.saturating_add(CLOCK_AHEAD_MAX).0).contains(&pin.instant) {
        let message = format!(
            "a snapshot can be of the last {} minutes only",
            reach(meta.grace_ns).as_secs().div_ceil(60)
        );
        return Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into());
    }
    tx.put(schema::pin_key(pin.directory, &pin.name), pin.encode_to_vec())?;
    Ok(Reply::Pin(pin))
}

/// Returns whether the snapshot belongs to an export that was removed. An export run can continue after its
/// export is removed, and a snapshot that the run then creates would never be deleted.
fn is_of_removed_export(view: &dyn Table, pin: &pb::Pin) -> Result<bool, TableError> {
    Ok(pin.is_of_export() && !schema::exports(view)?.iter().any(|export| export.has_pin(pin)))
}

pub(crate) fn delete(tx: &mut Tx<'_>, now: Date, op: &pb::DeletePin) -> Result<Reply, RequestAbort> {
    let Some(pin) = schema::pin(tx, op.directory, &op.name)? else {
        let message = format!("the directory has no snapshot {}", op.name);
        return Err(pb::Error { message, ..RegistryError::NotFound.bare() }.into());
    };
    // Check the lock when the command is applied. The leader cannot check it earlier, because the snapshot
    // may be in the log but not yet applied.
    if locked::holds(&pin, lock_date(tx, now)?) && !op.breaks_lock {
        let message = format!("permission denied: {}", pin.lock_text());
        return Err(pb::Error { message, ..RegistryError::Unauthorized.bare() }.into());
    }
    if pin.is_protected && op.is_by_grant {
        let message = "permission denied: an admin of the cluster has made this snapshot, and only such an admin can remove it".to_owned();
        return Err(pb::Error { message, ..RegistryError::Unauthorized.bare() }.into());
    }
    tx.delete(schema::pin_key(op.directory, &op.name))?;
    Ok(Reply::Pin(pin))
}

#[cfg(test)]
mod tests {
    use eggs_machine::hash::StateHash;
    use eggs_machine::memory::MemoryTable;

    use super::*;
    use crate::access::tests::upgraded_cluster;
    use crate::machine::tests::{apply, founded};

    const MINUTE: u64 = 60_000_000_000;
    const NOW: Time = Time(1000 * MINUTE);

    fn pin(name: &str, instant: u64) -> pb::Pin {
        let directory = eggs_proto::InodeId::ROOT.0;
        pb::Pin { name: name.to_owned(), directory, instant, ..Default::default() }
    }

    fn put(table: &mut MemoryTable, pin: pb::Pin) -> Reply {
        apply(table, NOW.0, Command::PutPin(pb::PutPin { pin: Some(pin), is_of_now: false }))
    }

    #[test]
    fn snapshot_time_must_be_within_three_quarters_of_the_grace_period() {
        let mut table = upgraded_cluster();
        assert!(matches!(put(&mut table, pin("old", NOW.0 - 46 * MINUTE)), Reply::Error(_)));
        assert!(matches!(put(&mut table, pin("later", NOW.0 + 2 * MINUTE)), Reply::Error(_)));
        assert!(matches!(put(&mut table, pin("a", NOW.0 - 44 * MINUTE)), Reply::Pin(_)));
        // A retry after a lost reply succeeds, but a different snapshot cannot take the same name.
        assert!(matches!(put(&mut table, pin("a", NOW.0 - 44 * MINUTE)), Reply::Pin(_)));
        assert!(matches!(put(&mut table, pin("a", NOW.0)), Reply::Error(_)));
        assert_eq!(list_pins(&table, NOW).unwrap().pins.len(), 1);
    }

    #[test]
    fn snapshot_ends_when_deleted_or_expired() {
        let mut table = upgraded_cluster();
        put(&mut table, pb::Pin { until: NOW.0 + 5, ..pin("short", NOW.0) });
        put(&mut table, pin("long", NOW.0));
        let names = |table: &MemoryTable, now| -> Vec<String> {
            list_pins(table, Time(now)).unwrap().pins.into_iter().map(|pin| pin.name).collect()
        };
        assert_eq!(names(&table, NOW.0 + 4), ["long", "short"]);
        assert_eq!(names(&table, NOW.0 + 5), ["long"]);
        let is_setting = |table: &MemoryTable, now| {
            let mut health = crate::health::Health::new(NOW, std::time::Duration::ZERO);
            let op = pb::FindSettings { directories: vec![pin("", 0).directory] };
            let found = health.find_settings(table, &op, Time(now));
            matches!(found, Ok(Step::Answer(Reply::Settings(found))) if !found.directories.is_empty())
        };
        assert!(is_setting(&table, NOW.0 + 5));
        let delete = || {
            Command::DeletePin(pb::DeletePin {
                name: "long".into(),
                directory: pin("", 0).directory,
                ..Default::default()
            })
        };
        assert!(matches!(apply(&mut table, NOW.0, delete()), Reply::Pin(_)));
        assert!(matches!(apply(&mut table, NOW.0, delete()), Reply::Error(_)));
        assert!(names(&table, NOW.0 + 5).is_empty());
        assert!(is_setting(&table, NOW.0 + 4));
        assert!(!is_setting(&table, NOW.0 + 5));
    }

    fn cluster_at(level: u32) -> MemoryTable {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, Command::RaiseLevel(pb::RaiseLevel { level }));
        table
    }

    /// RG-37.
    #[test]
    fn grant_cannot_remove_a_protected_snapshot() {
        for (level, is_protected, is_by_grant, left) in [
            (LEVEL_0_4_0, true, true, 1),
            (LEVEL_0_4_0, true, false, 0),
            (LEVEL_0_4_0, false, true, 0),
            (LEVEL_0_4_0 - 1, true, true, 0),
        ] {
            let mut table = cluster_at(level);
            let made = put(&mut table, pb::Pin { is_protected, ..pin("s", NOW.0) });
            let Reply::Pin(pb::Pin { name, directory, .. }) = made else { panic!("{made:?}") };
            apply(&mut table, NOW.0, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_0_4_0 }));
            apply(
                &mut table,
                NOW.0,
                Command::DeletePin(pb::DeletePin { name, directory, is_by_grant, breaks_lock: false }),
            );
            assert_eq!(schema::pins(&table).unwrap().len(), left, "{level} {is_protected} {is_by_grant}");
        }
    }

    /// GC-14.
    #[test]
    fn snapshot_that_races_with_a_purge_is_dated_after_the_purge() {
        let [early, death, fence] = [3, 2, 1].map(|ago| Time(NOW.0 - ago));
        assert_eq!(fence_purge(&cluster_at(LEVEL_0_4_0 - 1), death, fence).unwrap(), None);
        let mut table = cluster_at(LEVEL_0_4_0);
        let raise = fence_purge(&table, death, fence).unwrap().unwrap();
        apply(&mut table, fence.0, raise.command.unwrap());
        apply(&mut table, fence.0, Command::RaisePurgeFence(early.0));
        assert_eq!(fence_purge(&table, fence, NOW).unwrap(), None);
        for (name, asked, is_of_now, stored) in
            [("overtaken", early, true, fence), ("later", NOW, true, NOW), ("dated", early, false, early)]
        {
            let op = pb::PutPin { pin: Some(pin(name, asked.0)), is_of_now };
            let made = apply(&mut table, NOW.0, Command::PutPin(op));
            assert!(matches!(&made, Reply::Pin(pin) if pin.instant == stored.0), "{made:?}");
        }
    }

    #[test]
    fn snapshots_that_share_a_timestamp_have_a_higher_count_limit() {
        let mut table = upgraded_cluster();
        let add = |table: &mut MemoryTable, numbers: std::ops::Range<usize>| {
            let mut tx = Tx::new(&*table, StateHash::default());
            for number in numbers {
                let pin = pin(&number.to_string(), NOW.0 - (number % PINS_MAX) as u64);
                tx.put(schema::pin_key(pin.directory, &pin.name), pin.encode_to_vec()).unwrap();
            }
            let (batch, _) = tx.finish();
            table.apply(batch);
        };
        add(&mut table, 0..PINS_MAX);
        assert!(matches!(put(&mut table, pin("new", NOW.0 + 1)), Reply::Error(_)));
        assert!(matches!(put(&mut table, pin("same", NOW.0)), Reply::Pin(_)));
        add(&mut table, PINS_MAX..SNAPSHOTS_MAX - 1);
        assert!(matches!(put(&mut table, pin("one more", NOW.0)), Reply::Error(_)));
    }

    #[test]
    fn snapshots_require_an_upgraded_cluster() {
        let mut table = MemoryTable::default();
        apply(&mut table, 1, founded(1, 1));
        let command = Command::PutPin(pb::PutPin { pin: Some(pin("a", NOW.0)), is_of_now: false });
        assert!(matches!(request(&table, command), Err(RequestAbort::Refused(_))));
        let pause = |paused| Command::PauseCollection(pb::PauseCollection { paused, trusts_clock: false });
        let table = upgraded_cluster();
        assert!(matches!(request(&table, pause(true)), Ok(Step::Log(_))));
    }

    #[test]
    fn removed_export_gets_no_snapshot() {
        let mut table = upgraded_cluster();
        apply(&mut table, NOW.0, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_0_4_0 }));
        let export = pb::Export { id: 1, ..Default::default() };
        for name in [export.pin_name(NOW.0), "plain".to_owned()] {
            apply(
                &mut table,
                NOW.0,
                Command::PutPin(pb::PutPin { pin: Some(pin(&name, NOW.0)), is_of_now: false }),
            );
        }
        let pins = schema::pins(&table).unwrap();
        assert_eq!(pins.into_iter().map(|pin| pin.name).collect::<Vec<_>>(), ["plain"]);
    }
}
