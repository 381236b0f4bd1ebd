//! Generates random hardware and events, and runs them against the real registry, shard and janitor gate.
//! After each event, it compares `healthy`, `can lose` and `df` with the truth (ADR 0090), which it finds by
//! trying all losses and by writing files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_janitor_core::gate;
use eggs_janitor_core::lost::{Limits, Watch};
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::pb::registry_reply::Result as Reply;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockId, BlockServiceId, Time, flags, pb};
use eggs_report_core::CanStore;
use eggs_shuckle_core::safety::Safety;
use eggs_shuckle_core::{Kind, State, findings};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::rack::Rack;
use super::registry::Registry;
use super::{LARGE, MIB, SLACK_BYTES, SMALL};

const EVENTS: usize = 16;
/// Findings about metadata. The test ignores them, because the rack has no real stores and no backups.
const METADATA_FINDINGS: [Kind; 6] = [
    Kind::NoLeader,
    Kind::NotCreated,
    Kind::UnderReplicated,
    Kind::SingleReplica,
    Kind::ServiceDown,
    Kind::NewLeader,
];

#[test]
fn health_is_accurate_after_every_hardware_event() {
    super::for_seeds(|seed| {
        let mut site = Site::new(seed);
        for _ in 0..EVENTS {
            site.draw_event();
            site.check();
            if site.rack.rng.random_bool(0.6) {
                site.let_janitor_work();
                site.check();
            }
        }
        site.check_recovery();
    });
}

/// A rack with one disk per drive, and the ground truth about it.
struct Site {
    rack: Rack,
    /// The drives that the admin has not drained.
    intended: BTreeSet<u64>,
    /// The minimum number of losses that the admin expects the cluster to survive.
    target: u32,
    /// Blocks that are missing from their disks or corrupt.
    broken: BTreeSet<u64>,
}

/// Returns the number of losses that a new cluster survives, according to the table in the manual.
fn table(drives: usize) -> u32 {
    [0, 0, 1, 1].get(drives).copied().unwrap_or(2)
}

impl Site {
    fn new(seed: u64) -> Site {
        let mut rack = Rack::new(seed);
        rack.registry = Some(RefCell::new(Registry::new()));
        let mut site = Site { rack, intended: BTreeSet::new(), target: 0, broken: BTreeSet::new() };
        for _ in 0..site.rack.rng.random_range(1..=6) {
            site.plug_in_new_drive();
        }
        site.target = table(site.intended.len());
        site.check();
        site
    }

    fn plug_in_new_drive(&mut self) {
        let id = self.rack.disks.len() as u64 + 1;
        let host = format!("host{}", [0, 0, 0, 1, 2].choose(&mut self.rack.rng).unwrap());
        let capacity_bytes = MIB * [100, 100, 100, 200, 400].choose(&mut self.rack.rng).unwrap();
        let failure_domain = host.clone();
        let disk = pb::BlockServiceInfo {
            id,
            host,
            failure_domain,
            device: id,
            storage_class: 3,
            capacity_bytes,
            ..Default::default()
        };
        self.rack.disks.push(disk);
        self.intended.insert(id);
    }

    fn registry(&mut self) -> &mut Registry {
        self.rack.registry.as_mut().unwrap().get_mut()
    }

    fn draw_event(&mut self) {
        let index = self.rack.rng.random_range(0..self.rack.disks.len());
        let event =
            *["unplug", "unplug", "return", "fail writes", "roll back", "corrupt", "add", "drain", "restart"]
                .choose(&mut self.rack.rng)
                .unwrap();
        println!("{event}: disk {}", index + 1);
        match event {
            "unplug" => self.rack.disks[index].flags = flags::LOST,
            "return" => self.bring_all_back(),
            "fail writes" => self.rack.disks[index].read_only = true,
            "roll back" => self.roll_back(index as u64 + 1),
            "corrupt" => self.corrupt(index as u64 + 1),
            "add" => self.add(),
            "drain" => self.drain(index as u64 + 1),
            _ => self.registry().restart(),
        }
    }

    fn bring_all_back(&mut self) {
        self.rack.disks.iter_mut().for_each(|disk| (disk.flags, disk.read_only) = (0, false));
    }

    /// Returns the file and block id of each block on a disk that its span can afford to lose.
    fn expendable(&self, disk: u64) -> Vec<(u64, u64)> {
        let spans = self.rack.spans.iter().filter(|(_, span)| self.spare(span) > 0);
        let blocks = spans.flat_map(|(&file, span)| span.all_blocks().map(move |block| (file, block)));
        blocks
            .filter(|(_, block)| block.block_service == disk)
            .map(|(file, block)| (file, block.block))
            .collect()
    }

    /// Rolls a disk back to an earlier state. The missing blocks are not reported, so only the disk's counter
    /// reveals the rollback.
    fn roll_back(&mut self, disk: u64) {
        let opening = self.registry().counters.get(&disk).map_or(0, |counter| counter.opening);
        if self.rack.disks[disk as usize - 1].flags != 0 {
            return;
        }
        self.registry().counters.insert(disk, pb::DiskCounter { opening, at_opening: 0, value: 2 });
        self.rack.map();
        self.broken.extend(self.expendable(disk).into_iter().map(|(_, block)| block));
        self.registry().restart();
        self.registry()
            .counters
            .insert(disk, pb::DiskCounter { opening: opening + 1, at_opening: 1, value: 1 });
    }

    /// Corrupts a block and reports it, as a reader would.
    fn corrupt(&mut self, disk: u64) {
        let Some((file, block)) = self.expendable(disk).into_iter().choose(&mut self.rack.rng) else {
            return;
        };
        self.broken.insert(block);
        self.report(vec![bad_block(disk, file, block)]);
    }

    fn report(&mut self, blocks: Vec<pb::BadBlock>) {
        self.registry().request(Op::ReportBlocks(pb::ReportBlocks { blocks })).unwrap();
    }

    fn add(&mut self) {
        let before = self.can_store();
        let is_whole = self.rack.disks.iter().all(|disk| disk.flags == 0 && !disk.read_only);
        self.registry().restart();
        self.plug_in_new_drive();
        let sizes = self
            .intended
            .iter()
            .map(|&id| self.rack.disks[id as usize - 1].capacity_bytes)
            .collect::<Vec<_>>();
        let after = self.can_store();
        if sizes.len() == 2 && sizes[0] == sizes[1] {
            self.target = 1;
        } else if is_whole {
            let before = before.capacity_bytes;
            let after = after.capacity_bytes;
            assert!(
                after >= before - before / 100,
                "a new drive has shrunk the cluster from {before} to {after}"
            );
        }
    }

    fn drain(&mut self, disk: u64) {
        let takes = |other: &&pb::BlockServiceInfo| {
            self.intended.contains(&other.id) && other.flags == 0 && !other.read_only
        };
        let is_last = self.rack.disks.iter().filter(takes).map(|other| other.id).eq([disk]);
        let drain =
            pb::SetFlags { block_services: vec![disk], set: flags::DECOMMISSIONED, ..Default::default() };
        if self.intended.len() > 1 || is_last {
            assert_eq!(self.registry().request(Op::SetFlags(drain)).is_err(), is_last);
            self.intended.retain(|&id| is_last || id != disk);
            self.target = self.target.min(table(self.intended.len()));
        }
    }

    /// Writes off what the gate allows, scrubs, and repairs until nothing more can be done.
    fn let_janitor_work(&mut self) {
        println!("the janitor works");
        let before = self.rack.spans.clone();
        let map = self.rack.map();
        let limits = Limits { after: Some(Duration::ZERO), ..Limits::default() };
        let verdict = gate::write_offs(&mut Watch::default(), &map, &BTreeSet::new(), &limits, Time(1));
        let block_services = verdict.give_up.iter().map(|disk| disk.0).collect::<Vec<_>>();
        if !block_services.is_empty() {
            let working = map.block_services.iter().filter(|disk| flags::writable(disk.flags)).count();
            assert!(working >= 2, "JA-20: nothing can be rebuilt on {working} drives");
            let write_off =
                pb::SetFlags { block_services, set: flags::DECOMMISSIONED, clear: 0, is_write_off: true };
            self.registry().request(Op::SetFlags(write_off)).unwrap();
        }
        for disk in map.block_services.iter().filter(|disk| flags::readable(disk.flags)) {
            disk.scrub.into_iter().for_each(|scrub| self.scrub(disk.id, scrub));
        }
        let reports = self.forget_reports(Vec::new());
        self.rack.bad = reports
            .iter()
            .map(|report| (BlockServiceId(report.block_service), BlockId(report.block)))
            .collect();
        self.rack.settle();
        let is_repaired = |report: &pb::BadBlock| {
            self.rack.spans[&report.file].all_blocks().all(|block| block.block != report.block)
        };
        self.forget_reports(reports.iter().copied().filter(is_repaired).collect());
        for (file, span) in &self.rack.spans {
            let [old, new] = [&before[file], span].map(|span| span.blocks.as_ref().unwrap().parity);
            assert!(
                new >= old.min(self.target),
                "JA-20: the parity fell from {old} to {new}, and the target is {}",
                self.target
            );
        }
    }

    fn scrub(&mut self, disk: u64, scrub: pb::DiskScrub) {
        let blocks = self
            .rack
            .spans
            .iter()
            .flat_map(|(&file, span)| span.all_blocks().map(move |block| (file, block)));
        let broken =
            blocks.filter(|(_, block)| block.block_service == disk && self.broken.contains(&block.block));
        self.report(broken.map(|(file, block)| bad_block(disk, file, block.block)).collect());
        let progress = Some(pb::DiskScrub { shards_checked: 256, shards_swept: 256, ..scrub });
        self.registry()
            .request(Op::ScrubDisks(pb::ScrubDisks { block_services: vec![disk], progress }))
            .unwrap();
    }

    /// Removes the given bad block reports, and returns the remaining ones.
    fn forget_reports(&mut self, forget: Vec<pb::BadBlock>) -> Vec<pb::BadBlock> {
        match self.registry().request(Op::ListBadBlocks(pb::ListBadBlocks { forget, lost: Vec::new() })) {
            Ok(Reply::ListBadBlocks(reply)) => reply.blocks,
            other => panic!("{other:?}"),
        }
    }

    /// Returns how many more drives a span can lose. Each of its blocks is on a separate drive.
    fn spare(&self, span: &pb::Span) -> i64 {
        let good = span
            .all_blocks()
            .filter(|block| self.rack.disk(block).flags == 0 && !self.broken.contains(&block.block));
        let drives = good.map(|block| block.block_service).collect::<BTreeSet<_>>();
        drives.len() as i64 - i64::from(span.blocks.as_ref().unwrap().data)
    }

    /// Returns the map, with a janitor report that lists the empty disks.
    fn map(&mut self) -> pb::ClusterMapReply {
        let map = self.rack.map();
        let task = |disk: &pb::BlockServiceInfo| pb::JanitorTask {
            kind: pb::JanitorTaskKind::JanitorTaskRepair.into(),
            about: disk.id,
            least_redundancy: NOTHING_AT_RISK,
            ..Default::default()
        };
        let tasks = self.rack.disks.iter().filter(|disk| disk.used_bytes == 0).map(task).collect();
        pb::ClusterMapReply {
            janitor: Some(pb::JanitorInfo { alive: true, tasks, ..Default::default() }),
            ..map
        }
    }

    fn can_store(&mut self) -> CanStore {
        CanStore::of(&self.map()).unwrap()
    }

    /// Returns the reasons why the cluster is not healthy.
    fn reasons(&mut self) -> BTreeMap<Kind, String> {
        let found = findings::of(&self.map()).into_iter();
        let found = found
            .filter(|finding| finding.state != State::Healthy && !METADATA_FINDINGS.contains(&finding.kind));
        found.map(|finding| (finding.kind, finding.text)).collect()
    }

    /// Compares the cluster's claims with the truth, then writes a file. Does this once for a small file and
    /// once for a large one.
    fn check(&mut self) {
        for size in [SMALL, LARGE] {
            let is_healthy = self.reasons().is_empty();
            let safety = Safety::of(&self.map());
            if let Some(spare) = self.rack.spans.values().map(|span| self.spare(span)).min() {
                assert!(
                    !is_healthy || spare >= self.target.into(),
                    "healthy, but can lose {spare} of {}",
                    self.target
                );
                let claimed = safety.devices.as_ref().unwrap().spare.unwrap();
                assert!(i64::from(claimed) <= spare.max(0), "can lose {safety}, but truly {spare}");
            }
            let has_room = self.can_store().bytes > SLACK_BYTES;
            if let Err(why) = self.rack.put(size) {
                assert!(!is_healthy && !has_room, "healthy: {is_healthy}, room: {has_room}, but {why}");
            }
        }
    }

    /// Checks that once all drives work again, the cluster heals without a command and can store as much as
    /// `df` reports.
    fn check_recovery(&mut self) {
        self.bring_all_back();
        self.let_janitor_work();
        self.check();
        let map = self.map();
        let in_use = map.block_services.iter().filter(|disk| flags::writable(disk.flags)).map(|disk| disk.id);
        assert_eq!(in_use.collect::<BTreeSet<_>>(), self.intended);
        assert_eq!(self.reasons(), BTreeMap::new());
        let claimed = self.can_store().bytes;
        let size = 4 * LARGE;
        let stored = std::iter::from_fn(|| self.rack.put(size).ok()).count() as u64 * u64::from(size);
        assert!(
            stored.abs_diff(claimed) <= (4 * SLACK_BYTES).max(claimed / 10),
            "{stored} stored, {claimed} claimed"
        );
    }
}

fn bad_block(block_service: u64, file: u64, block: u64) -> pb::BadBlock {
    pb::BadBlock { block_service, block, file, kind: pb::BadBlockKind::BadBlockCorrupt.into() }
}
