//! Interleaves the round of a replaced janitor with the clearing of its disk, and with its successor (BK-3).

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
use crate::{BackupError, BackupSource, CutRetention};

/// The number of requests in one round.
const ROUND_STEPS: usize = 6;
/// The number of backups that the replaced janitor made before its last round.
const OLD_BACKUPS: usize = 5;

/// A disk whose requests each take one poll.
#[derive(Default)]
struct Disk {
    files: RefCell<BTreeMap<String, Bytes>>,
    pending_deletes: Cell<usize>,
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
        self.pending_deletes.update(|count| count + 1);
        wait_for_next_poll().await;
        self.pending_deletes.update(|count| count - 1);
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

/// Opens a writer and removes unneeded files, as a janitor does.
async fn open<'a>(disk: &'a Disk, registry: &Registry) -> Result<BackupWriter<&'a Disk>, BackupError> {
    let config = BackupWriterConfig {
        cluster: ClusterId([1; 16]),
        place: BlockServiceId(1),
        groups: Vec::new(),
        keep: CutRetention::Newest,
        sizes: BackupSizeLimits::default(),
    };
    let mut writer = BackupWriter::open(disk, config, registry).await?;
    writer.tidy(registry, false).await?;
    Ok(writer)
}

/// Opens a writer, and makes `count` backups. Returns the writer and the instant of its last backup.
fn back_up<'a>(disk: &'a Disk, registry: &Registry, count: usize) -> (BackupWriter<&'a Disk>, Time) {
    let mut writer = finish(open(disk, registry)).unwrap();
    let cuts = (0..count).map(|_| finish(writer.cut(registry, BackupRoundOptions::default())).unwrap());
    let last = cuts.max().unwrap();
    (writer, last)
}

/// Returns the instant of the backup that a restore would use: the last one that has all its files.
fn restorable(disk: &Disk) -> Option<Time> {
    let listing = finish(PlaceListing::read(&disk)).unwrap();
    let read = |number| finish(place::read_manifest(&disk, number)).unwrap();
    let mut backups = listing.manifests().into_iter().map(read).filter(|manifest| manifest.cut != 0);
    let complete = backups.rfind(|manifest| listing.first_missing_file(manifest).is_none());
    complete.map(|manifest| Time(manifest.cut))
}

/// The replaced janitor runs a round, and then reopens its writer. It sends `steps[n]` requests before the nth of
/// these events: its successor lists the disk, clears it, makes `new_backups` backups, and makes one more.
fn check_order(steps: [usize; 4], new_backups: usize) {
    let disk = &Disk::default();
    let registry = &Registry::default();
    let (mut writer, _) = back_up(disk, registry, OLD_BACKUPS);
    let mut replaced = pin!(async {
        let _ = writer.cut(registry, BackupRoundOptions::default()).await;
        let _ = open(disk, registry).await;
    });
    let mut has_ended = false;
    let mut run_replaced = |count| has_ended = has_ended || advance(replaced.as_mut(), count).is_some();
    let mut clearing = pin!(place::clear(&disk));
    // The first poll of each future sends no request. The round picks its instant now.
    run_replaced(1);
    advance(clearing.as_mut(), 1);

    run_replaced(steps[0]);
    advance(clearing.as_mut(), 1);
    run_replaced(steps[1]);
    finish(clearing).unwrap();
    // A request to delete must not be delayed any further. The module `tidy` describes this exception.
    if disk.pending_deletes.get() > 0 {
        run_replaced(1);
    }
    run_replaced(steps[2]);
    back_up(disk, registry, new_backups);
    run_replaced(steps[3]);
    let (_, newest) = back_up(disk, registry, 1);
    run_replaced(usize::MAX);
    assert_eq!(restorable(disk), Some(newest), "steps {steps:?}, {new_backups} new backups");
}

#[test]
fn replaced_janitor_never_hides_a_backup_that_was_made_after_a_clear() {
    for first in 0..=ROUND_STEPS {
        for second in 0..=ROUND_STEPS - first {
            for third in 0..=ROUND_STEPS {
                for fourth in 0..=ROUND_STEPS {
                    for new_backups in [1, OLD_BACKUPS - 2, OLD_BACKUPS - 1] {
                        check_order([first, second, third, fourth], new_backups);
                    }
                }
            }
        }
    }
}

#[test]
fn writer_that_was_being_opened_during_a_clear_deletes_no_newer_backup() {
    for steps in 0..=ROUND_STEPS {
        let disk = &Disk::default();
        let registry = &Registry::default();
        let (mut writer, _) = back_up(disk, registry, OLD_BACKUPS);
        // This round is abandoned after its first file, so the next writer claims its manifest's number.
        advance(pin!(writer.cut(registry, BackupRoundOptions::default())), 2);
        let mut opening = pin!(open(disk, registry));
        assert!(advance(opening.as_mut(), steps).is_none());
        finish(place::clear(&disk)).unwrap();
        let (_, newest) = back_up(disk, registry, 2);
        let _ = finish(opening);
        assert_eq!(restorable(disk), Some(newest), "steps {steps}");
    }
}

#[test]
fn last_complete_backup_is_kept_while_the_newer_ones_lack_files() {
    let disk = &Disk::default();
    let registry = &Registry::default();
    let (_, complete) = back_up(disk, registry, OLD_BACKUPS);
    let files = disk.files.borrow().clone();
    back_up(disk, registry, 1);
    disk.files.borrow_mut().retain(|name, _| name.starts_with("manifest") || files.contains_key(name));
    for _ in 0..3 {
        let mut writer = finish(open(disk, registry)).unwrap();
        assert_eq!(restorable(disk), Some(complete));
        // This round is abandoned after its first file, so the next writer copies the incomplete manifest.
        assert!(advance(pin!(writer.cut(registry, BackupRoundOptions::default())), 2).is_none());
    }
}
