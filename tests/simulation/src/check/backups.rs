//! Checks the backup invariants that must hold at all times (BK-1 to BK-3; BK-6 is in [`offsite`]).
//!
//! Each manifest that becomes the newest one at its destination is restored immediately ([`replaying`]). The
//! result is compared with what the groups had applied, and must be a consistent filesystem once its
//! transactions have finished ([`causes`]). Its blocks are compared with all garbage that janitors list for
//! that destination, both earlier and later, because an erase certificate never expires.

mod causes;
pub(crate) mod offsite;
pub(crate) mod replaying;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{PlaceListing, place};
use eggs_machine::group;
use eggs_proto::{BlockServiceId, ClusterId, GroupId, InodeId, Time, pb};

use self::replaying::{Tables, expect_ready};
use super::facts::Facts;
use crate::WorkloadKind;
use crate::nodes::folders::{Folder, SharedFolders};
use crate::violation::{Check, Violation};
use crate::world::World;

/// A block service and a block.
pub(crate) type BlockOnDisk = (u64, u64);

/// A record of the janitors' backup activity and of the contents of the backup destinations.
#[derive(Default)]
pub(crate) struct Ledger {
    pub folders: SharedFolders,
    /// Whether the janitors are prevented from starting backup rounds.
    pub are_rounds_paused: bool,
    /// The rounds that have succeeded since the checker last ran.
    pub ended: Vec<EndedRound>,
    /// The blocks that were on the disks at a restore but are unknown to the restored backup.
    pub unnamed: BTreeSet<BlockOnDisk>,
    /// Counts of cuts and failed rounds, by kind.
    pub figures: BTreeMap<&'static str, u64>,
    /// The start time of the last round for each destination, kept separately for the relieved janitor and
    /// the other janitor.
    rounds: BTreeMap<(BlockServiceId, bool), u64>,
    /// The start time of the round that wrote each manifest.
    began: BTreeMap<Bytes, u64>,
    /// The run files that janitors have sent to each destination.
    sent: BTreeSet<(BlockServiceId, String)>,
    /// The run files that were sent before their destination was abandoned. A janitor that still writes there
    /// may refer to them, and finds them missing after its round.
    cleared: BTreeSet<(BlockServiceId, String)>,
    /// For each destination, the garbage that was listed while a horizon was promised to it.
    listed: BTreeMap<BlockServiceId, BTreeSet<BlockOnDisk>>,
    /// The promised cuts of each destination, by manifest number.
    cuts: BTreeMap<BlockServiceId, BTreeMap<u64, Rc<Cut>>>,
    /// The number of objects that the bucket had erased when the checker last ran.
    objects_erased: usize,
}

pub(crate) struct EndedRound {
    pub place: BlockServiceId,
    /// The newest manifest, which an earlier round may have written.
    pub manifest: pb::BackupManifest,
    pub began: u64,
}

/// A manifest and the results of restoring it.
pub(crate) struct Cut {
    pub manifest: pb::BackupManifest,
    /// The virtual time at which the manifest's round began. `written_at` is when the destination received
    /// the manifest.
    pub began: u64,
    pub written_at: u64,
    /// The spans of published files and of files that are being written.
    pub spans: Vec<(InodeId, pb::Span)>,
    /// The blocks of `spans` that the destination promises to keep.
    blocks: BTreeSet<BlockOnDisk>,
    /// The files whose entire contents must be in the bucket.
    whole: BTreeSet<InodeId>,
    clocks: BTreeMap<GroupId, Time>,
}

impl Ledger {
    pub fn count(&mut self, figure: &'static str, applies: bool) {
        *self.figures.entry(figure).or_default() += u64::from(applies);
    }

    pub fn begin_round(&mut self, place: BlockServiceId, is_relieved: bool, now: u64) {
        self.rounds.insert((place, is_relieved), now);
    }

    pub fn send_manifest(&mut self, place: BlockServiceId, is_relieved: bool, file: Bytes) {
        let began = self.rounds.get(&(place, is_relieved)).copied().unwrap_or(0);
        self.began.entry(file).or_insert(began);
    }

    pub fn send_part(&mut self, place: BlockServiceId, name: &str) {
        self.sent.insert((place, name.to_owned()));
    }

    /// Records that a janitor removes the backups from a destination that it has abandoned.
    pub fn clear(&mut self, place: BlockServiceId) {
        self.cleared.extend(self.sent.extract_if(.., |(of, _)| *of == place));
    }

    /// Records garbage that a janitor has listed under a horizon that it has promised to `places`.
    pub fn list(&mut self, blocks: &[pb::GarbageBlock], places: &[BlockServiceId]) -> Result<(), String> {
        let signed = blocks.iter().filter(|block| !block.certificate.is_empty());
        let blocks = signed.map(|block| (block.block_service, block.block)).collect::<BTreeSet<_>>();
        for &place in places {
            self.listed.entry(place).or_default().extend(&blocks);
            let mut cuts = self.cuts.get(&place).into_iter().flat_map(BTreeMap::values);
            cuts.try_for_each(|cut| cut.needs_none_of(place, &blocks))?;
        }
        Ok(())
    }

    /// Returns the newest cut of each destination.
    pub fn newest(&self) -> impl Iterator<Item = (BlockServiceId, &Rc<Cut>)> {
        self.cuts.iter().filter_map(|(&place, cuts)| Some((place, cuts.values().next_back()?)))
    }

    /// Returns whether no janitor has listed any block of the cut as garbage, for any destination.
    pub fn is_untouched(&self, cut: &Cut) -> bool {
        self.listed.values().all(|listed| listed.is_disjoint(&cut.blocks))
    }

    /// Returns the latest cut of a cluster on any disk.
    pub fn latest_on_disks(&self, cluster: ClusterId, bucket: Option<BlockServiceId>) -> Option<Rc<Cut>> {
        let on_disks = self.newest().filter(|(place, _)| Some(*place) != bucket).map(|(_, cut)| cut);
        let ours = on_disks.filter(|cut| cut.manifest.cluster_id[..] == cluster.0[..]);
        ours.max_by_key(|cut| cut.manifest.cut).cloned()
    }

    /// Checks that `cut` has no blocks on a disk that was reported as empty, because such a disk may be
    /// removed. `cut` predates the search that found the disk empty.
    pub fn allow_removal(&self, cut: &Cut, disk: BlockServiceId) -> Result<(), String> {
        match cut.blocks.range((disk.0, 0)..=(disk.0, u64::MAX)).next() {
            Some((_, block)) if self.is_untouched(cut) => Err(format!(
                "BK-2: {disk} is called empty, and the cut at {} names its block {block:#x}",
                cut.manifest.cut
            )),
            _ => Ok(()),
        }
    }

    /// Forgets the listed garbage, because a restored cluster has its own.
    pub fn forget_garbage(&mut self) {
        self.listed.clear();
        self.ended.clear();
    }
}

impl Cut {
    fn needs_none_of(&self, place: BlockServiceId, garbage: &BTreeSet<BlockOnDisk>) -> Result<(), String> {
        let Some((service, block)) = self.blocks.intersection(garbage).next() else { return Ok(()) };
        let name = describe(place, &self.manifest);
        Err(format!("BK-2: {name} names block {block:#x} on {service:#x}, which may be erased"))
    }

    /// Returns whether `manifest` describes this cut. A copy of a manifest that differs only in its number is
    /// the same cut.
    fn is_of(&self, manifest: &pb::BackupManifest) -> bool {
        (self.manifest.cut, &self.manifest.groups) == (manifest.cut, &manifest.groups)
    }

    /// Checks that the cut has every entry that was applied on any replica before `began`. Only applied
    /// entries are acknowledged.
    fn has_all_before(&self, world: &World, place: BlockServiceId, began: u64) -> Result<(), Violation> {
        for (&group, &clock) in &self.clocks {
            let applied = world.kernel.oracle.clock_before(group, began);
            if clock < applied {
                let name = describe(place, &self.manifest);
                let what = format!("BK-1: {name} has {group} until {clock:?}, which had reached {applied:?}");
                return Err(Check::Backups.violated(what));
            }
        }
        Ok(())
    }
}

/// Checks the changes in the backup destinations since the last event.
pub(crate) fn watch(world: &World) -> Result<(), Violation> {
    let ledger = &mut *world.common.backups.borrow_mut();
    let changed = std::mem::take(&mut ledger.folders.borrow_mut().changed);
    for &place in &changed {
        check_place(world, ledger, place)?;
    }
    offsite::watch(world, ledger, world.common.bucket_id().is_some_and(|bucket| changed.contains(&bucket)))?;
    for EndedRound { place, manifest, began } in std::mem::take(&mut ledger.ended) {
        let mut cuts = ledger.cuts.get(&place).into_iter().flat_map(BTreeMap::values);
        if let Some(cut) = cuts.find(|cut| cut.is_of(&manifest)) {
            cut.has_all_before(world, place, began)?;
        }
    }
    Ok(())
}

fn check_place(world: &World, ledger: &mut Ledger, place: BlockServiceId) -> Result<(), Violation> {
    let folder = ledger.folders.borrow().of(place);
    let mut cuts = ledger.cuts.remove(&place).unwrap_or_default();
    let Some(manifest) = whole_newest(ledger, place, &folder)? else { return Ok(()) };
    let name = BackupFileName::Manifest(manifest.number).to_string();
    let cut = match cuts.values().find(|cut| cut.is_of(&manifest)) {
        Some(cut) => Rc::clone(cut),
        None => {
            let began = folder.files.get(&name).and_then(|file| ledger.began.get(file));
            Rc::new(examine(world, ledger, place, &folder, &manifest, began.copied().unwrap_or(0))?)
        }
    };
    let before = cuts.values().next_back().filter(|before| before.manifest.number < manifest.number);
    if let Some(before) = before.filter(|before| before.manifest.cut > manifest.cut) {
        let what =
            format!("{} is earlier than the one before, {}", describe(place, &manifest), before.manifest.cut);
        return Err(Check::Places.violated(what));
    }
    if let Some(listed) = ledger.listed.get(&place) {
        cut.needs_none_of(place, listed).map_err(|what| Check::Horizon.violated(what))?;
    }
    let is_bucket = Some(place) == world.common.bucket_id();
    cuts.retain(|&number, _| {
        is_bucket && folder.files.contains_key(&BackupFileName::Manifest(number).to_string())
    });
    cuts.insert(manifest.number, cut);
    ledger.cuts.insert(place, cuts);
    Ok(())
}

/// Returns the newest manifest, which must have all its files (BK-3), or `None` if the destination has no
/// backup.
fn whole_newest(
    ledger: &Ledger,
    place: BlockServiceId,
    folder: &Folder,
) -> Result<Option<pb::BackupManifest>, Violation> {
    let broken = |error| Check::Places.violated(format!("BK-3: {place}: {error}"));
    let listing = expect_ready(PlaceListing::read(folder)).map_err(broken)?;
    let Some(&number) = listing.manifests().last() else { return Ok(None) };
    let manifest = expect_ready(place::read_manifest(folder, number)).map_err(broken)?;
    let is_cleared = |name: BackupFileName| ledger.cleared.contains(&(place, name.to_string()));
    match listing.first_missing_file(&manifest) {
        None => Ok((manifest.cut != 0).then_some(manifest)),
        Some(name) if is_cleared(name) => Ok(None),
        Some(name) => {
            Err(Check::Places.violated(format!("BK-3: {} lacks {name}", describe(place, &manifest))))
        }
    }
}

/// Restores a manifest, and checks BK-1.
fn examine(
    world: &World,
    ledger: &mut Ledger,
    place: BlockServiceId,
    folder: &Folder,
    manifest: &pb::BackupManifest,
    began: u64,
) -> Result<Cut, Violation> {
    let violated =
        |check: Check, what: String| check.violated(format!("{}: {what}", describe(place, manifest)));
    let tables = replaying::replay(folder, manifest, world.cluster.bug, None);
    let tables = tables.map_err(|what| violated(Check::Places, what))?;
    let facts = Facts::of_tables(&tables.shards).map_err(|what| violated(Check::Rows, what))?;
    let spans = tables.needed_spans(&facts);
    let bucket = world.common.bucket_id().filter(|&bucket| bucket == place);
    let blocks = spans.iter().flat_map(|(_, span)| span.all_blocks());
    let blocks = blocks.filter(|block| bucket.is_none_or(|bucket| block.block_service == bucket.0));
    let whole = match (bucket, world.cluster.workload) {
        (Some(_), WorkloadKind::Offsite) => {
            offsite::promised(ledger, &tables, &facts, Time(manifest.complete_at))
        }
        _ => BTreeSet::new(),
    };
    let cut = Cut {
        whole,
        manifest: manifest.clone(),
        began,
        written_at: world.kernel.now,
        blocks: blocks.map(|block| (block.block_service, block.block)).collect(),
        clocks: tables.all().map(|(id, table)| (id, group::clock(table).unwrap_or_default())).collect(),
        spans,
    };
    cut.has_all_before(world, place, began)?;
    has_only_committed(world, manifest).map_err(|what| violated(Check::Backups, what))?;
    // If the planted bug belongs to the causes check, that check must catch it without help from this one.
    if world.cluster.bug.is_none_or(|bug| bug.check() != Check::Causes) {
        has_nothing_later(world, &facts, Time(manifest.cut))
            .map_err(|what| violated(Check::Backups, what))?;
    }
    count(ledger, manifest, &tables);
    causes::check(tables, Time(manifest.cut)).map_err(|what| violated(Check::Causes, what))?;
    Ok(cut)
}

fn has_only_committed(world: &World, manifest: &pb::BackupManifest) -> Result<(), String> {
    for stored in &manifest.groups {
        let group = GroupId(stored.group as u16);
        let applied = world.kernel.oracle.clock_before(group, u64::MAX);
        if Time(stored.clock) > applied {
            return Err(format!(
                "BK-1: it has {group} until {}, which has only reached {applied:?}",
                stored.clock
            ));
        }
    }
    Ok(())
}

/// Checks that no inode was created by an operation whose client had already seen an instant later than the
/// cut.
fn has_nothing_later(world: &World, facts: &Facts, cut: Time) -> Result<(), String> {
    let history = world.common.history.borrow();
    let inodes = facts.directories.keys().chain(facts.files.keys());
    let mut makers = inodes.filter_map(|&inode| history.get(facts.uid(inode)?));
    makers
        .find(|maker| maker.seen > cut)
        .map_or(Ok(()), |maker| Err(format!("BK-1: it has the later {maker}")))
}

fn count(ledger: &mut Ledger, manifest: &pb::BackupManifest, tables: &Tables) {
    let unfinished = eggs_crossdir_core::unfinished(&tables.coordinator).unwrap_or_default();
    let figures = [
        ("cuts", true),
        ("cuts within transactions", !unfinished.is_empty()),
        ("cuts with bases", manifest.groups.iter().any(|group| group.base.is_some())),
        ("cuts after gaps or renewals", manifest.groups.iter().any(|group| group.generation > 1)),
        ("cuts before their last entry", manifest.groups.iter().any(|group| group.clock > manifest.cut)),
    ];
    for (figure, applies) in figures {
        ledger.count(figure, applies);
    }
}

fn describe(place: BlockServiceId, manifest: &pb::BackupManifest) -> String {
    format!("manifest {} of {place}, cut at {}", manifest.number, manifest.cut)
}
