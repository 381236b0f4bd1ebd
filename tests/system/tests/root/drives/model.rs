//! Generates random drives and a random sequence of drive events. After each event, compares the `healthy`,
//! `can lose` and `df` reports of a real cluster with its actual state. The actual state is determined by
//! reading every block, removing drives, and writing.
//!
//! `EGGS_TEST_ROUNDS` sets how often each kind of event happens.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_client::upkeep::{BlockVerdict, Upkeep};
use eggs_client::{Client, ClusterSecret, Options};
use eggs_daemon::Secret;
use eggs_proto::pb;
use eggs_tests::{
    Ctl, FileSystem, LoopDrive, TOO_LONG, Up, bytes, flip_block, rng, rounds, run, runtime, scratch,
    stored_blocks, until,
};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::health::{EAGER, copy_disk, listed};
use super::{Drive, Files, LARGE_BYTES, MIB, start};

#[derive(Debug, Clone, Copy)]
enum Event {
    Unplug,
    Return,
    FailWrites,
    RollBack,
    Corrupt,
    Add,
    Drain,
    Restart,
}

struct Slot {
    /// A mount that hides the drive while it is unplugged. This field must be dropped first.
    cover: Option<Drive>,
    drive: LoopDrive,
    mib: u64,
    fails_writes: bool,
    is_drained: bool,
}

impl Slot {
    fn disk(&self) -> PathBuf {
        self.drive.path().join("disk")
    }

    fn flag(&self) -> String {
        format!("--disk={}:HDD", self.disk().display())
    }

    fn takes_blocks(&self) -> bool {
        self.cover.is_none() && !self.fails_writes && !self.is_drained
    }

    /// Unplugs the drive. A drive that was failing writes works again afterwards.
    fn unplug(&mut self, ctl: &Ctl) {
        self.set_failing(false);
        self.cover.get_or_insert_with(|| Drive::mount(self.drive.path().to_owned(), 1));
        until("the drive is lost", TOO_LONG, || (listed(ctl, &self.disk())["state"] == "lost").then_some(()));
    }

    fn plug_in(&mut self, ctl: &Ctl) {
        self.cover = None;
        self.set_failing(false);
        until("the drive is back, and has passed its probe", TOO_LONG, || {
            let listed = listed(ctl, &self.disk());
            (listed["problem"] == "" && listed["read_only"] == false).then_some(())
        });
    }

    /// Makes writes fail or work again. This relies on ext4 rejecting writes to immutable files, even if they
    /// are already open.
    fn set_failing(&mut self, fails_writes: bool) {
        let mut chattr = Command::new("chattr");
        chattr.args(["-R", "-f", if fails_writes { "+i" } else { "-i" }]).arg(self.disk().join("segments"));
        // `chattr` fails if a segment is removed concurrently, which is harmless.
        let _ = run(&mut chattr, b"", TOO_LONG);
        self.fails_writes = fails_writes;
    }
}

struct Site {
    up: Option<Up>,
    ctl: Ctl,
    slots: Vec<Slot>,
    folder: PathBuf,
    files: Files,
    /// The minimum number of drive losses that the admin has asked files to survive.
    target: i64,
    was_restarted: bool,
}

/// Returns the number of losses that a new cluster tolerates, according to the table in the manual.
fn table(drives: usize) -> i64 {
    [0, 0, 1, 1].get(drives).copied().unwrap_or(2)
}

/// A restart can leave a file of the janitor unfinished. A drain waits up to an hour for that file to expire
/// if it has an incomplete span on the drive, or if it is too wide for the other drives.
fn waits_for_unfinished_file(reason: &serde_json::Value) -> bool {
    let text = reason["text"].to_string();
    let names_file = ["the file is unfinished", "file is being written", "files are being written"]
        .iter()
        .any(|words| text.contains(words));
    reason["kind"] == "draining_disk" && names_file
}

fn new_slot(folder: &Path, number: usize, rng: &mut impl RngExt) -> Slot {
    let mib = *[256, 256, 512].choose(rng).unwrap();
    let drive = LoopDrive::mount(FileSystem::Ext4, &folder.join(number.to_string()), mib * MIB);
    drive.make_directory("disk");
    Slot { cover: None, drive, mib, fails_writes: false, is_drained: false }
}

#[test]
fn reported_health_is_accurate_after_every_hardware_event() {
    use Event::{Add, Corrupt, Drain, FailWrites, Restart, Return, RollBack, Unplug};
    let folder = scratch();
    let mut rng = rng("hardware");
    let slots = (0..rng.random_range(2..=4))
        .map(|number| new_slot(folder.path(), number, &mut rng))
        .collect::<Vec<_>>();
    let flags = slots.iter().map(Slot::flag).chain(EAGER.map(str::to_owned)).collect::<Vec<_>>();
    let (up, ctl) = start(&folder.path().join("data"), &flags);
    let target = table(slots.len());
    let folder = folder.path().to_owned();
    let mut site =
        Site { up: Some(up), ctl, slots, folder, files: Files::default(), target, was_restarted: false };
    site.files.add_two(&site.ctl);
    let mut events =
        [Unplug, Return, FailWrites, RollBack, Corrupt, Add, Drain, Restart].repeat(rounds(1) as usize);
    events.shuffle(&mut rng);
    for event in events {
        let index = rng.random_range(0..site.slots.len());
        println!("{event:?}: drive {index} of {}", site.slots.len());
        site.apply(event, index, &mut rng);
        site.check(&mut rng);
    }
    site.check_recovery();
}

impl Site {
    fn apply(&mut self, event: Event, index: usize, rng: &mut impl RngExt) {
        // Only damage a working drive, and only while all files can survive its loss.
        let may_damage = self.slots[index].takes_blocks() && self.spare() > 0;
        let is_needed = self.slots.iter().filter(|slot| slot.cover.is_none()).count() == 1;
        match event {
            Event::Unplug if !is_needed => self.slots[index].unplug(&self.ctl),
            Event::Return => self.bring_all_back(),
            Event::FailWrites if self.slots[index].takes_blocks() => self.fail_writes(index),
            Event::RollBack if may_damage => self.roll_back(index),
            Event::Corrupt if may_damage => self.corrupt(index, rng),
            Event::Add => self.add(rng),
            Event::Drain if self.intended().count() > 1 => self.drain(index),
            _ => {
                self.up.take().unwrap().kill();
                self.start(None);
            }
        }
    }

    fn start(&mut self, new_disk: Option<String>) {
        let flags = EAGER.map(str::to_owned).into_iter().chain(new_disk).collect::<Vec<_>>();
        let (up, ctl) = start(&self.folder.join("data"), &flags);
        (self.up, self.ctl) = (Some(up), ctl);
        self.was_restarted = true;
    }

    fn intended(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter().filter(|slot| !slot.is_drained)
    }

    fn bring_all_back(&mut self) {
        for slot in &mut self.slots {
            slot.plug_in(&self.ctl);
        }
    }

    /// Stores a file if that is possible.
    fn put(&mut self) -> bool {
        let contents = bytes(LARGE_BYTES, self.files.0.len() as u64);
        let path = format!("/{}", self.files.0.len());
        let is_stored = self.ctl.run_with(["put", "--timeout", "5s", "-", &path], &contents).code == Some(0);
        if is_stored {
            self.files.0.push(contents);
        }
        is_stored
    }

    fn fail_writes(&mut self, index: usize) {
        self.slots[index].set_failing(true);
        let disk = self.slots[index].disk();
        let listed = until("a failed write", TOO_LONG, || {
            self.put();
            Some(listed(&self.ctl, &disk)).filter(|listed| listed["read_only"] == true)
        });
        assert!(listed["io_errors"].as_u64() > Some(0) && listed["write_error"].is_string(), "{listed}");
        let status = self.ctl.run(["status"]).text();
        assert!(status.contains("degraded") && status.contains(disk.to_str().unwrap()), "{status}");
    }

    fn roll_back(&mut self, index: usize) {
        let disk = self.slots[index].disk();
        let copy = self.folder.join("copy");
        copy_disk(&disk, &copy);
        self.put();
        let is_harmless = self.spare() > 0;
        self.up.take().unwrap().stop();
        if is_harmless {
            copy_disk(&copy, &disk);
        }
        self.start(None);
    }

    fn corrupt(&mut self, index: usize, rng: &mut impl RngExt) {
        let disk = self.slots[index].disk();
        // The janitor must not erase or move the block meanwhile.
        self.up.take().unwrap().stop();
        stored_blocks(&disk).choose(rng).into_iter().for_each(flip_block);
        self.start(None);
        let _ = self.ctl.run(["scrub", "--wait", disk.to_str().unwrap()]).code(0);
    }

    fn can_store(&self, field: &str) -> u64 {
        self.ctl.run(["df", "--json"]).code(0).json()["can_store"][field].as_u64().unwrap()
    }

    fn add(&mut self, rng: &mut impl RngExt) {
        let before = self.can_store("capacity_bytes");
        let is_whole = self.intended().all(Slot::takes_blocks);
        self.slots.push(new_slot(&self.folder, self.slots.len(), rng));
        self.up.take().unwrap().stop();
        self.start(self.slots.last().map(Slot::flag));
        let sizes = self.intended().map(|slot| slot.mib).collect::<Vec<_>>();
        if sizes.len() == 2 && sizes[0] == sizes[1] {
            self.target = 1;
        } else if is_whole {
            let after = self.can_store("capacity_bytes");
            assert!(
                after >= before - before / 100,
                "a new drive has shrunk the cluster from {before} to {after}"
            );
        }
    }

    fn drain(&mut self, index: usize) {
        let mut working = self.slots.iter().enumerate().filter(|(_, slot)| slot.takes_blocks());
        if working.all(|(other, _)| other == index) {
            return;
        }
        let _ = self.ctl.run(["disk", "drain", "--yes", self.slots[index].disk().to_str().unwrap()]).code(0);
        self.slots[index].is_drained = true;
        self.target = self.target.min(table(self.intended().count()));
    }

    /// Reads all blocks, and returns how many more drives the weakest span can lose.
    fn spare(&self) -> i64 {
        runtime().block_on(async {
            let up = self.up.as_ref().unwrap();
            let secret = ClusterSecret::new(Secret::load(&up.data().join("secret")).unwrap().to_bytes());
            let client =
                Client::connect(Options { secret: Some(secret), ..Options::new(up.address().to_string()) })
                    .await
                    .unwrap();
            let mut least = i64::MAX;
            for number in 0..self.files.0.len() {
                let file = client.stat(format!("/{number}")).await.unwrap().inode;
                // The janitor may replace the blocks meanwhile.
                least = least.min(loop {
                    let spans = client.spans(file).await.unwrap();
                    let expected = |(block, size): (&pb::Block, u32)| {
                        let &pb::Block { block_service, block, crc, .. } = block;
                        pb::ExpectedBlock { block_service, block, size, crc }
                    };
                    let verdicts = Upkeep::new(&client)
                        .check_blocks(spans[0].sized_blocks().map(expected).collect())
                        .await;
                    let right = spans[0]
                        .all_blocks()
                        .zip(verdicts)
                        .filter(|(_, verdict)| *verdict == BlockVerdict::Right);
                    let drives = right.map(|(block, _)| block.block_service).collect::<BTreeSet<_>>();
                    if client.spans(file).await.unwrap() == spans {
                        break drives.len() as i64 - i64::from(spans[0].blocks.as_ref().unwrap().data);
                    }
                });
            }
            least
        })
    }

    /// Compares the cluster's reports with its actual state. The reports are read first, because the janitor
    /// can only improve the actual state in the meantime.
    fn check(&mut self, rng: &mut impl RngExt) {
        let (status, claimed) = until("the counts", TOO_LONG, || {
            let status = self.ctl.run(["status", "--check", "--json"]).json();
            let is_starting = status["reasons"].to_string().contains("checking_shards");
            status["can_lose"]["devices"].as_i64().filter(|_| !is_starting).map(|claimed| (status, claimed))
        });
        let is_healthy = status["health"] == "healthy";
        let spare = self.spare();
        println!("can lose {claimed}, truly {spare}, target {}: {}", self.target, status["reasons"]);
        assert!(!is_healthy || spare >= self.target, "{status}");
        assert!(claimed <= spare.max(0), "{status}");

        let mut present = self.slots.iter().filter(|slot| slot.cover.is_none()).collect::<Vec<_>>();
        present.shuffle(rng);
        let taken = present
            .iter()
            .take(claimed as usize)
            .map(|slot| slot.drive.path().to_owned())
            .collect::<Vec<_>>();
        let is_taken = |slot: &&mut Slot| taken.iter().any(|path| path == slot.drive.path());
        self.slots.iter_mut().filter(is_taken).for_each(|slot| slot.unplug(&self.ctl));
        if spare >= 0 {
            self.files.read(&self.ctl);
        }
        self.slots.iter_mut().filter(is_taken).for_each(|slot| slot.plug_in(&self.ctl));

        if is_healthy || self.slots.iter().any(Slot::takes_blocks) {
            // The shards learn of the drives a moment after the registry.
            until("a write", TOO_LONG, || self.put().then_some(()));
        }
    }

    /// Checks that once all drives work again, the cluster heals without a command and can store what `df`
    /// reports.
    fn check_recovery(&mut self) {
        self.bring_all_back();
        let mut printed = serde_json::Value::Null;
        until("the cluster has healed", TOO_LONG, || {
            let status = self.ctl.run(["status", "--check", "--json"]).json();
            if status["reasons"] != printed {
                printed = status["reasons"].clone();
                println!("healing: {printed}");
            }
            if status["health"] == "healthy" {
                assert!(self.spare() >= self.target, "{status}");
                return Some(());
            }
            let reasons = status["reasons"].as_array()?;
            let has_only_unfinished = !reasons.is_empty() && reasons.iter().all(waits_for_unfinished_file);
            (self.was_restarted && has_only_unfinished && self.spare() >= self.target).then_some(())
        });
        self.files.read(&self.ctl);
        self.write_until_all_drives_are_used();
        for slot in &self.slots {
            slot.drive.fill(
                eggs_blockd_core::admission::reserve(slot.drive.capacity_bytes()) + slot.mib / 16 * MIB,
            );
        }
        let claimed = until("the reports of the fuller drives", TOO_LONG, || {
            let is_reported = |slot: &Slot| {
                listed(&self.ctl, &slot.disk())["available_bytes"].as_u64() < Some(slot.mib / 8 * MIB)
            };
            self.slots.iter().all(is_reported).then(|| self.can_store("bytes"))
        });
        // The janitor may be storing files again, and their old blocks take space until they are erased.
        let mut stored = 0;
        until(&format!("the cluster takes the {claimed} bytes that `df` claims"), TOO_LONG, || {
            stored = self.fill(stored);
            (stored + (8 * MIB).max(claimed / 8) >= claimed).then_some(())
        });
    }

    /// The shards learn that a drive works again a moment after the registry. Until then they choose narrower
    /// layouts, which take more space than `df` assumes.
    fn write_until_all_drives_are_used(&mut self) {
        let domain_of = |slot: &Slot| listed(&self.ctl, &slot.disk())["failure_domain"].to_string();
        let mut unused: BTreeSet<String> = self.intended().map(domain_of).collect();
        until("every drive has got a new block", TOO_LONG, || {
            let path = format!("/{}", self.files.0.len());
            self.put().then_some(())?;
            let stat = self.ctl.ok(&format!("stat --json {path}")).json();
            for block in stat["spans"][0]["blocks"].as_array().unwrap() {
                unused.remove(&block["failure_domain"].to_string());
            }
            unused.is_empty().then_some(())
        });
    }

    /// Writes files until the cluster is full. Returns their total size, including the `stored` bytes of
    /// earlier calls.
    fn fill(&self, mut stored: u64) -> u64 {
        let contents = bytes(2 * MIB as usize, 1);
        runtime().block_on(async {
            let client = self.up.as_ref().unwrap().client().await;
            loop {
                match client
                    .put(format!("/full{stored}"), &mut &contents[..], &Default::default(), &mut |_| {})
                    .await
                {
                    Ok(_) => stored += 2 * MIB,
                    Err(error) if error.is_full() => return stored,
                    Err(error) => panic!("{error}"),
                }
            }
        })
    }
}
