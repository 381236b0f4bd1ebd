//! Generates random hardware and a history of adding, filling and losing drives, and compares the claims of
//! `can lose`, `may-stop` and `df` with the truth (ADR 0084). The truth is found by trying losses and by
//! filling the drives, independently of the model.
//!
//! `EGGS_TEST_SEED` replays one history, and `EGGS_TEST_ROUNDS` sets the number of histories.

mod health;
mod rack;
mod registry;

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::{flags, pb};
use eggs_report_core::CanStore;
use eggs_report_core::stopping::{StopCheck, cost_of_stopping};
use eggs_shuckle_core::safety::Safety;
use eggs_shuckle_core::{Kind, findings};
use rand::RngExt;
use rand::seq::IndexedRandom;

use self::rack::Rack;

const MIB: u64 = 1 << 20;
const LARGE: u32 = 1 << 20;
const SMALL: u32 = 20_000;
/// Tolerance for capacity comparisons, because a directory with less free space than one block is full.
const SLACK_BYTES: u64 = 6 * MIB;

type Disk = pb::BlockServiceInfo;
/// Maps a disk to the unit that fails as a whole: its host, its device or the disk itself.
type FailureUnit = fn(&Disk) -> String;
const HOST: FailureUnit = |disk| disk.host.clone();
const DEVICE: FailureUnit = |disk| disk.device.to_string();
const DISK: FailureUnit = |disk| disk.id.to_string();

#[test]
fn safety_and_capacity_claims_hold_on_random_hardware() {
    for_seeds(history);
}

fn for_seeds(history: fn(u64)) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds =
        number("EGGS_TEST_SEED").map_or(1..=number("EGGS_TEST_ROUNDS").unwrap_or(60), |seed| seed..=seed);
    super::on_all_cores(seeds, |seed| {
        assert!(std::panic::catch_unwind(|| history(seed)).is_ok(), "to replay: EGGS_TEST_SEED={seed}");
    });
}

fn history(seed: u64) {
    let mut rack = Rack::new(seed);
    let classes = *[&[2][..], &[3], &[2, 3]].choose(&mut rack.rng).unwrap();
    let hosts = *[1, 1, 2, 3, 3, 4, 5, 7, 12].choose(&mut rack.rng).unwrap();
    rack.losses = *[None, None, None, Some(1), Some(3)].choose(&mut rack.rng).unwrap();
    for host in 0..rack.rng.random_range(1..=hosts) {
        (0..rack.rng.random_range(1..=3)).for_each(|_| rack.add_drive(host, classes));
    }
    for _ in 0..12 {
        match rack.rng.random_range(0..9) {
            0..3 => {
                let host = rack.rng.random_range(0..hosts);
                rack.add_drive(host, classes);
            }
            3 => rack.take_away(HOST, flags::STALE),
            4 => rack.take_away(DEVICE, flags::STALE),
            5 => rack.take_away(DEVICE, flags::LOST | flags::DECOMMISSIONED),
            6 => rack.bring_back(),
            _ => rack.settle(),
        }
        rack.check_claims();
        for size in [SMALL, LARGE] {
            let _ = rack.put_checked(size);
        }
        rack.check_claims();
    }
    rack.bring_back();
    rack.settle();
    rack.check_goal();
    rack.fill();
    rack.check_claims();
}

impl Rack {
    /// Adds a drive to a host. The first host is set up like `eggsctl up`.
    fn add_drive(&mut self, host: u64, classes: &[u32]) {
        let device = (host + 1) << 32 | self.disks.len() as u64;
        let directories = *[1, 1, 1, 2, 3].choose(&mut self.rng).unwrap();
        let bytes = MIB * [40, 40, 60, 100, 250].choose(&mut self.rng).unwrap();
        let storage_class = *classes.choose(&mut self.rng).unwrap();
        for _ in 0..directories {
            let id = self.disks.len() as u64 + 1;
            let failure_domain = if host == 0 { format!("disk-{id:02}") } else { format!("host{host}") };
            let host = format!("host{host}");
            let capacity_bytes = bytes / directories;
            self.disks.push(Disk {
                id,
                host,
                failure_domain,
                device,
                storage_class,
                capacity_bytes,
                ..Disk::default()
            });
        }
    }

    /// Sets flags on the disks of a random host or device, but only if all files survive its loss.
    fn take_away(&mut self, part: FailureUnit, bits: u32) {
        let chosen = part(self.disks.choose(&mut self.rng).unwrap());
        let is_chosen = |disk: &Disk| part(disk) == chosen;
        if self.all_blocks().all(|blocks| self.is_readable(blocks, &is_chosen))
            && self.alive().any(|disk| !is_chosen(disk))
        {
            self.disks.iter_mut().filter(|disk| is_chosen(disk)).for_each(|disk| disk.flags |= bits);
        }
    }

    fn bring_back(&mut self) {
        self.disks.iter_mut().for_each(|disk| disk.flags &= !flags::STALE);
    }

    fn alive(&self) -> impl Iterator<Item = &Disk> {
        self.disks.iter().filter(|disk| disk.flags == 0)
    }

    fn all_blocks(&self) -> impl Iterator<Item = &pb::Blocks> {
        self.spans.values().flat_map(|span| &span.blocks)
    }

    fn is_readable(&self, blocks: &pb::Blocks, is_lost: &dyn Fn(&Disk) -> bool) -> bool {
        let holders = blocks.blocks.iter().map(|block| self.disk(block));
        holders.filter(|disk| disk.flags == 0 && !is_lost(disk)).count() >= blocks.data as usize
    }

    /// Returns whether the blocks stay readable under every way of losing `count` of the units that store
    /// them.
    fn survives(&self, blocks: &pb::Blocks, part: FailureUnit, count: u32) -> bool {
        let parts =
            Vec::from_iter(blocks.blocks.iter().map(|block| part(self.disk(block))).collect::<BTreeSet<_>>());
        let mut losses = (0u32..1 << parts.len()).filter(|lost| lost.count_ones() <= count);
        losses.all(|lost| {
            self.is_readable(blocks, &|disk| lost >> parts.binary_search(&part(disk)).unwrap() & 1 == 1)
        })
    }

    /// Returns the unit that counts as a drive, and the numbers of drive and host losses that a file should
    /// currently survive.
    fn promise(&self) -> (FailureUnit, u32, u32) {
        let staying = || self.disks.iter().filter(|disk| disk.flags & flags::DECOMMISSIONED == 0);
        let drive = if staying().map(DEVICE).collect::<BTreeSet<_>>().len() > 1 { DEVICE } else { DISK };
        let wanted = self.losses.unwrap_or(if staying().map(drive).collect::<BTreeSet<_>>().len() < 4 {
            1
        } else {
            2
        });
        let alive = |part: FailureUnit| self.alive().map(part).collect::<BTreeSet<_>>().len() as u32;
        (drive, wanted.min(alive(drive) - 1), u32::from(alive(HOST) >= 3))
    }

    fn keeps_promise(&self, blocks: &pb::Blocks) -> bool {
        let (drive, drives, hosts) = self.promise();
        self.survives(blocks, drive, drives) && self.survives(blocks, HOST, hosts)
    }

    /// Writes a file and checks SH-32. A write may fail only if the cluster is full, and the error must say
    /// so.
    fn put_checked(&mut self, size: u32) -> Result<(), ()> {
        let blocks = self.put(size).map_err(|why| assert!(why.contains("the cluster is full"), "{why}"))?;
        assert!(self.keeps_promise(&blocks), "{blocks:?}");
        Ok(())
    }

    fn check_claims(&mut self) {
        let map = self.map();
        let safety = Safety::of(&map);
        let spare = safety.spare.unwrap();
        for (part, count) in
            [(HOST, Some(spare.hosts)), (DISK, spare.disks), (DEVICE, safety.devices.as_ref().unwrap().spare)]
        {
            for blocks in self.all_blocks() {
                assert!(self.survives(blocks, part, count.unwrap()), "can lose {safety}, but has {blocks:?}");
            }
        }
        for host in self.disks.iter().map(HOST).collect::<BTreeSet<_>>() {
            if StopCheck::new(&host).step(&map).is_none() && cost_of_stopping(&map, &host).is_none() {
                let is_stopped = |disk: &Disk| disk.host == host;
                assert!(
                    self.all_blocks().all(|blocks| self.is_readable(blocks, &is_stopped)),
                    "{host} may stop"
                );
            }
        }
        if self.alive().count() == self.disks.len()
            && !self.all_blocks().all(|blocks| self.keeps_promise(blocks))
        {
            assert!(
                has_finding(&map, Kind::LowParity) || has_finding(&map, Kind::Exposed),
                "green with weak files"
            );
        }
    }

    /// JA-17: with free space on the drives, old files must become as safe as new ones, and the cluster must
    /// report that.
    fn check_goal(&mut self) {
        for blocks in self.all_blocks() {
            assert!(self.keeps_promise(blocks), "{blocks:?}");
            assert!(
                blocks.blocks.iter().all(|block| self.disk(block).flags == 0),
                "not repaired: {blocks:?}"
            );
        }
        let mut map = self.map();
        map.block_services.retain(|disk| disk.flags == 0);
        assert!(!has_finding(&map, Kind::LowParity) && !has_finding(&map, Kind::Exposed));
        let (spare, (_, drives, hosts)) = (Safety::of(&map).spare.unwrap(), self.promise());
        assert!(spare.hosts >= hosts && spare.disks >= Some(drives), "{spare:?}");
    }

    fn fill(&mut self) {
        let claimed = CanStore::of(&self.map()).unwrap().bytes;
        let possible = self.bytes_possible();
        let stored = std::iter::from_fn(|| self.put_checked(LARGE).ok()).count() as u64 * u64::from(LARGE);
        let figures =
            format!("{} MiB stored, {} claimed, {} possible", stored / MIB, claimed / MIB, possible / MIB);
        assert!(stored.abs_diff(claimed) <= SLACK_BYTES.max(claimed / 10), "{figures}");
        assert!(stored + SLACK_BYTES.max(possible / 10) >= possible, "{figures}");
        assert!(has_finding(&self.map(), Kind::Full));
    }

    /// Returns an upper bound on the capacity. No erasure code can store more than remains after a loss that
    /// it survives. Stripes are at most 4+1, 4+2 or 6+3, and a host stores no more blocks of a stripe than it
    /// has parity blocks. After some drives are lost, a share of each host, and of the total that remains, is
    /// therefore still parity.
    fn bytes_possible(&self) -> u64 {
        let (drive, parity, hosts) = self.promise();
        let mut sizes = BTreeMap::<(String, String), u64>::new();
        for disk in self.alive() {
            let (directories, free_bytes) = self.device(disk.device);
            *sizes.entry((HOST(disk), drive(disk))).or_default() += free_bytes / directories;
        }
        let mut sizes = Vec::from_iter(sizes);
        sizes.sort_unstable_by_key(|&(_, bytes)| std::cmp::Reverse(bytes));
        let (parity, data) = (u64::from(parity), u64::from(2 * parity).max(4));
        let after_losing = |drives: u64| {
            let (lost, left) = sizes.split_at(drives as usize);
            let all = left.iter().map(|(_, bytes)| bytes).sum::<u64>();
            let spare = parity - drives;
            let parity_on = |host: &String| {
                let bytes: u64 = left.iter().filter(|((of, _), _)| of == host).map(|(_, bytes)| bytes).sum();
                let blocks = parity - lost.iter().filter(|((of, _), _)| of == host).count() as u64;
                bytes * spare / blocks.max(1) * u64::from(hosts)
            };
            left.iter()
                .map(|((host, _), _)| all - parity_on(host))
                .fold(all * data / (data + spare), u64::min)
        };
        (0..=parity).map(after_losing).min().unwrap()
    }
}

fn has_finding(map: &pb::ClusterMapReply, kind: Kind) -> bool {
    findings::of(map).iter().any(|finding| finding.kind == kind)
}
