//! Interleaves the round of a replaced janitor with the clearing of its disk, in every possible order (BK-3).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{BlockServiceId, ClusterId, GroupId, Time, pb};

use super::{BackupRoundOptions, BackupSizeLimits, BackupWriter, BackupWriterConfig};
use crate::lines::BackupReview;
use crate::place::{self, BackupStorage, PlaceError, PlaceListing};
use crate::{BackupSource, CutRetention};

/// The number of requests in one round.
const ROUND_STEPS: usize = 6;
/// The number of backups that the replaced janitor made before its last round.
const OLD_BACKUPS: usize = 3;

/// A disk whose requests each take one poll.
#[derive(Default)]
struct Disk {
    files: RefCell<BTreeMap<String, Bytes>>,
}

async fn wait_for_next_poll() {
    let mut has_waited = false;
    poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl BackupStorage for &Disk {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), PlaceError> {
        wait_for_next_poll().await;
        let mut files = self.files.borrow_mut();
        let stored = files.entry(name.to_owned()).or_insert_with(|| bytes.clone());
        if *stored == bytes { Ok(()) } else { Err(PlaceError::Exists) }
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        wait_for_next_poll().await;
        self.files.borrow().get(name).cloned().ok_or(PlaceError::Missing)
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        wait_for_next_poll().await;
        Ok(self.files.borrow().keys().cloned().collect())
    }

    async fn delete(&self, names: &[String]) -> Result<(), PlaceError> {
        wait_for_next_poll().await;
        self.files.borrow_mut().retain(|name, _| !names.contains(name));
        Ok(())
    }
}

/// A cluster without shards, whose registry changes with every backup.
#[derive(Default)]
struct Registry {
    ticks: Cell<u64>,
    version: Cell<u8>,
}

impl BackupSource for Registry {
    async fn read_log(&self, group: GroupId, _: pb::ReadLog) -> Result<pb::ReadLogReply, String> {
        Err(format!("there is no {group}"))
    }

    async fn read_registry(&self, _: pb::ReadRegistry) -> Result<pb::RegistryRows, String> {
        self.version.update(|version| version + 1);
        Ok(pb::RegistryRows { digest: vec![self.version.get()].into(), ..Default::default() })
    }

    async fn pause(&self, _: Duration) {}

    fn now(&self) -> Time {
        Time(self.entropy() * 1000)
    }

    fn review(&self) -> BackupReview {
        BackupReview::default()
    }

    fn entropy(&self) -> u64 {
        self.ticks.update(|ticks| ticks + 1);
        self.ticks.get()
    }
}

/// Polls `future` up to `steps` times, and returns its output if it has finished.
fn advance<T>(mut future: Pin<&mut impl Future<Output = T>>, steps: usize) -> Option<T> {
    let mut context = Context::from_waker(Waker::noop());
    (0..steps).find_map(|_| match future.as_mut().poll(&mut context) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    })
}

fn finish<T>(future: impl Future<Output = T>) -> T {
    advance(pin!(future), usize::MAX).unwrap()
}

/// Opens a writer, and makes `count` backups. Returns the writer and the instant of its last backup.
fn back_up<'a>(disk: &'a Disk, registry: &Registry, count: usize) -> (BackupWriter<&'a Disk>, Time) {
    let config = BackupWriterConfig {
        cluster: ClusterId([1; 16]),
        place: BlockServiceId(1),
        groups: Vec::new(),
        keep: CutRetention::Newest,
        sizes: BackupSizeLimits::default(),
    };
    let mut writer = finish(BackupWriter::open(disk, config, registry)).unwrap();
    let cuts = (0..count).map(|_| finish(writer.cut(registry, BackupRoundOptions::default())).unwrap());
    let last = cuts.max().unwrap();
    (writer, last)
}

/// Returns the instant of the backup that a restore would use: the last one that has all its files.
fn restorable(disk: &Disk) -> Option<Time> {
    let listing = finish(PlaceListing::read(&disk)).unwrap();
    let read = |number| finish(place::read_manifest(&disk, number)).unwrap();
    let mut manifests = listing.manifests().into_iter().map(read);
    let complete = manifests.rfind(|manifest| listing.first_missing_file(manifest).is_none());
    complete.map(|manifest| Time(manifest.cut))
}

/// The replaced janitor sends `steps[n]` requests before the nth event. The events are the three requests that
/// clear the disk, and then `new_backups` backups by its successor.
fn check_order(steps: [usize; 4], new_backups: usize) {
    let disk = &Disk::default();
    let registry = Registry::default();
    let (mut replaced, _) = back_up(disk, &registry, OLD_BACKUPS);
    let mut round = pin!(replaced.cut(&registry, BackupRoundOptions::default()));
    let mut clearing = pin!(place::clear(&disk));
    // The first poll of each future sends no request. The round picks its instant now.
    advance(round.as_mut(), 1);
    advance(clearing.as_mut(), 1);

    let mut has_round_ended = false;
    let mut is_cleared = false;
    for count in steps {
        has_round_ended = has_round_ended || advance(round.as_mut(), count).is_some();
        is_cleared = is_cleared || advance(clearing.as_mut(), 1).is_some();
    }
    assert!(is_cleared);
    let (_, newest) = back_up(disk, &registry, new_backups);
    if !has_round_ended {
        advance(round, usize::MAX);
    }
    assert_eq!(restorable(disk), Some(newest), "steps {steps:?}, {new_backups} new backups");
}

#[test]
fn replaced_janitor_never_hides_a_backup_that_was_made_after_a_clear() {
    for first in 0..=ROUND_STEPS {
        for second in 0..=ROUND_STEPS - first {
            for third in 0..=ROUND_STEPS - first - second {
                for fourth in 0..=ROUND_STEPS - first - second - third {
                    for new_backups in [1, OLD_BACKUPS, OLD_BACKUPS + 3] {
                        check_order([first, second, third, fourth], new_backups);
                    }
                }
            }
        }
    }
}
