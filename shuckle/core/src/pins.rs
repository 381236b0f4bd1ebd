//! Snapshots: directories that can be read as they were at an instant, whatever policies say (RG-22).
//!
//! A snapshot is one row, however large the directory is. The collector reads all snapshots before it removes anything.
//! It removes only what had died before the oldest instant of which a new snapshot can be, so neither waits for the
//! other.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{CLOCK_AHEAD_MAX, GRACE, PINS_MAX, SNAPSHOTS_BYTES_MAX, SNAPSHOTS_MAX};
use eggs_proto::{Message, RegistryError, ServiceError, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::level::upgraded;
use crate::machine::{Stop, founding};
use crate::{schema, validate};

/// How long ago the instant of a new snapshot may be. It is less than the grace, since clocks differ.
pub fn reach(grace_ns: u64) -> Duration {
    let grace = if grace_ns == 0 { GRACE } else { Duration::from_nanos(grace_ns) };
    grace * 3 / 4
}

/// All snapshots whose time is not over.
///
/// # Errors
/// If the table cannot be read.
pub fn list_pins<T: Table + ?Sized>(view: &T, now: Time) -> Result<pb::ListPinsReply, TableError> {
    let mut pins = schema::pins(view)?;
    pins.retain(|pin| !is_over(pin, now));
    Ok(pb::ListPinsReply { pins, read_at: now.0 })
}

pub(crate) fn is_over(pin: &pb::Pin, now: Time) -> bool {
    pin.until != 0 && pin.until <= now.0
}

/// Checks a request about snapshots or collection.
pub(crate) fn request<T: Table + ?Sized>(view: &T, command: Command) -> Result<Step, Stop> {
    upgraded(view, "snapshots and collection are")?;
    if let Command::PutPin(op) = &command {
        validate::put_pin(op)?;
    }
    Ok(log(command))
}

pub(crate) fn put<T: Table + ?Sized>(tx: &mut Tx<'_, T>, now: Time, op: pb::PutPin) -> Result<Reply, Stop> {
    validate::put_pin(&op)?;
    let meta = schema::meta(tx)?.ok_or_else(founding)?;
    let pin = pb::Pin { made_at: now.0, ..op.pin.unwrap_or_default() };
    let (mut others, mut bytes, mut instants) = (0, pin.encoded_len(), BTreeSet::from([pin.instant]));
    for other in schema::pins(tx)? {
        if is_over(&other, now) {
            tx.delete(schema::pin_key(other.directory, &other.name))?;
        } else if (other.directory, &other.name) != (pin.directory, &pin.name) {
            others += 1;
            bytes += other.encoded_len();
            instants.insert(other.instant);
        } else if other.instant == pin.instant {
            // The request was repeated.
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

pub(crate) fn delete<T: Table + ?Sized>(tx: &mut Tx<'_, T>, op: &pb::DeletePin) -> Result<Reply, Stop> {
    let Some(pin) = schema::pin(tx, op.directory, &op.name)? else {
        let message = format!("the directory has no snapshot {}", op.name);
        return Err(pb::Error { message, ..RegistryError::NotFound.bare() }.into());
    };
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
        apply(table, NOW.0, Command::PutPin(pb::PutPin { pin: Some(pin) }))
    }

    #[test]
    fn a_snapshot_is_of_the_last_three_quarters_of_the_grace() {
        let mut table = upgraded_cluster();
        assert!(matches!(put(&mut table, pin("old", NOW.0 - 46 * MINUTE)), Reply::Error(_)));
        assert!(matches!(put(&mut table, pin("later", NOW.0 + 2 * MINUTE)), Reply::Error(_)));
        assert!(matches!(put(&mut table, pin("a", NOW.0 - 44 * MINUTE)), Reply::Pin(_)));
        // Its answer was lost, and it is asked for again; another one cannot have its name.
        assert!(matches!(put(&mut table, pin("a", NOW.0 - 44 * MINUTE)), Reply::Pin(_)));
        assert!(matches!(put(&mut table, pin("a", NOW.0)), Reply::Error(_)));
        assert_eq!(list_pins(&table, NOW).unwrap().pins.len(), 1);
    }

    #[test]
    fn it_goes_when_people_say_so_or_its_time_is_over() {
        let mut table = upgraded_cluster();
        put(&mut table, pb::Pin { until: NOW.0 + 5, ..pin("short", NOW.0) });
        put(&mut table, pin("long", NOW.0));
        let names = |table: &MemoryTable, now| -> Vec<String> {
            list_pins(table, Time(now)).unwrap().pins.into_iter().map(|pin| pin.name).collect()
        };
        assert_eq!(names(&table, NOW.0 + 4), ["long", "short"]);
        assert_eq!(names(&table, NOW.0 + 5), ["long"]);
        let delete =
            || Command::DeletePin(pb::DeletePin { name: "long".into(), directory: pin("", 0).directory });
        assert!(matches!(apply(&mut table, NOW.0, delete()), Reply::Pin(_)));
        assert!(matches!(apply(&mut table, NOW.0, delete()), Reply::Error(_)));
        assert!(names(&table, NOW.0 + 5).is_empty());
    }

    #[test]
    fn there_can_be_more_snapshots_than_instants() {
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
    fn they_wait_until_the_cluster_has_the_level() {
        let mut table = MemoryTable::default();
        apply(&mut table, 1, founded(1, 1));
        let command = Command::PutPin(pb::PutPin { pin: Some(pin("a", NOW.0)) });
        assert!(matches!(request(&table, command), Err(Stop::Refused(_))));
        let pause = |paused| Command::PauseCollection(pb::PauseCollection { paused });
        let table = upgraded_cluster();
        assert!(matches!(request(&table, pause(true)), Ok(Step::Log(_))));
    }
}
