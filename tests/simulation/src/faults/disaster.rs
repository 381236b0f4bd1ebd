//! Disaster recovery: all stores are lost, and the cluster is restored from its disks. The history is
//! truncated to the backup, and the clients continue in the new cluster.
//!
//! The seed selects what else happens: the old hosts keep running for a while (BK-5), the same backup is
//! restored again (BK-4), or the restored cluster is lost too. At the end, the stores are rolled back to an
//! earlier state (BK-8).

use std::rc::Rc;

use bytes::Bytes;
use eggs_backup_core::files::{self, BackupFileName};
use eggs_machine::{Batch, MemoryTable, Table};
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockId, BlockServiceId, GroupId, ShardId, Time, flags, pb};
use eggs_shuckle_core::restored::{self, Restored};
use prost::Message;
use rand::Rng;

use crate::bug::Bug;
use crate::check::backups::Cut;
use crate::check::backups::replaying::{self, IdSkip, Tables};
use crate::check::facts::Facts;
use crate::check::ids::{self, Ids, META_KEY};
use crate::client::janitor;
use crate::history::Outcome;
use crate::kernel::{NodeId, SECOND, wall};
use crate::nodes::blocks::Disk;
use crate::nodes::coordinator::Coordinator;
use crate::nodes::folders::Folder;
use crate::nodes::registry::Registry;
use crate::nodes::shards::ShardStore;
use crate::nodes::{Cluster, encode};
use crate::release::Release;
use crate::violation::{Check, Violation};
use crate::world::{Node, World, with_store};
use crate::{Options, WorkloadKind};

/// How long the old hosts keep running, and how long the first of two clusters restored from the same backup
/// runs.
const INTERLUDE: u64 = 5 * SECOND;
/// Time until which the clients keep working while a planned disaster waits for a backup.
const WAIT_UNTIL: u64 = 150 * SECOND;
/// Minimum number of remaining operations while a disaster is pending.
const OPERATIONS_MIN: usize = 20;
/// Enough janitor rounds to report a newer backup, and for a buggy janitor to prune it.
const ROUNDS_AFTER_GOING_BACK: usize = 8;

#[derive(Default)]
pub(crate) struct Disasters {
    /// Planned disasters, in reverse order.
    planned: Vec<Disaster>,
    /// The restored cluster gets at least this many operations.
    operations_after: usize,
    /// A disk is drained once the number of remaining operations falls to this value.
    drain_at: Option<usize>,
    are_old_hosts_back: bool,
    pub(super) do_old_hosts_run: bool,
    /// The backup that will be restored again, and when.
    again: Option<(Backup, u64)>,
    pub ids: Ids,
    /// An early state of the current cluster.
    image: Option<Backup>,
    /// Whether the stores were rolled back to `image`, after which the backup checkers no longer apply.
    pub has_gone_back: bool,
}

#[derive(Debug, Clone, Copy)]
struct Disaster {
    /// The disaster strikes once the number of remaining operations falls to this value.
    operations_left: usize,
    is_restored_twice: bool,
}

struct Backup {
    folder: Folder,
    cut: Rc<Cut>,
}

impl Disasters {
    pub fn plan(seed: u64, options: &Options) -> Disasters {
        if options.workload != WorkloadKind::Backups || !options.faults {
            return Disasters::default();
        }
        let at = |percent: usize, is_restored_twice| Disaster {
            operations_left: options.operations * percent / 100,
            is_restored_twice,
        };
        let (planned, are_old_hosts_back) = match (options.bug.map(Bug::check), seed % 4) {
            (Some(Check::Ids), _) | (None, 0) => (vec![at(40, true)], false),
            (Some(Check::Fence), _) | (None, 3) => (vec![at(30, false)], true),
            (None, 2) => (vec![at(20, false), at(55, false)], false),
            (None, _) => (vec![at(30, false)], false),
            (Some(_), _) => (Vec::new(), false),
        };
        Disasters {
            planned,
            operations_after: options.operations / 6,
            drain_at: Some(options.operations * 85 / 100),
            are_old_hosts_back,
            ..Disasters::default()
        }
    }

    /// Returns whether faults must not destroy any block, because a backup that is being restored may need
    /// it.
    pub fn spares_disks(&self) -> bool {
        self.again.is_some() || self.do_old_hosts_run
    }
}

impl World {
    /// Triggers the next disaster if it is due, and performs the operator's follow-up actions for the
    /// previous one.
    pub(crate) fn strike_if_due(&mut self) -> Result<(), Violation> {
        self.raise_replicas();
        self.review();
        self.drain_disk();
        self.take_image();
        let now = self.kernel.now;
        let left = self.common.left.get();
        let is_waiting =
            self.disasters.again.is_some() || (!self.disasters.planned.is_empty() && now < WAIT_UNTIL);
        if is_waiting {
            self.common.left.set(left.max(OPERATIONS_MIN));
        }
        if let Some((backup, _)) = self.disasters.again.take_if(|(_, due)| now >= *due) {
            self.common.backups.borrow_mut().are_rounds_paused = false;
            return self.strike(&backup);
        }
        let Some(&next) = self.disasters.planned.last().filter(|next| left <= next.operations_left) else {
            return Ok(());
        };
        let Some(backup) = self.backup_to_restore()? else { return Ok(()) };
        self.disasters.planned.pop();
        self.strike(&backup)?;
        if next.is_restored_twice {
            self.common.backups.borrow_mut().are_rounds_paused = true;
            self.disasters.again = Some((backup, self.kernel.now + INTERLUDE));
        }
        Ok(())
    }

    /// Drains a healthy disk, once per run.
    fn drain_disk(&mut self) {
        let left = self.common.left.get();
        if self.disasters.drain_at.take_if(|due| left <= *due).is_some() {
            let fullest = self.disks().max_by_key(|disk| disk.segments.blocks().count());
            let block_services = Vec::from_iter(fullest.map(|disk| disk.identity.service.0));
            self.operator(Op::SetFlags(pb::SetFlags {
                block_services,
                set: flags::DECOMMISSIONED,
                clear: 0,
                ..Default::default()
            }));
        }
    }

    fn review(&mut self) {
        if self.cluster.restores > 0 && self.map().is_some_and(|map| map.collection_paused) {
            let change = Some(pb::change_backups::Change::DiscardNewer(u64::MAX));
            self.operator(Op::ChangeBackups(pb::ChangeBackups { change }));
            self.operator(Op::PauseCollection(pb::PauseCollection::default()));
        }
    }

    fn take_image(&mut self) {
        if self.disasters.image.is_none() && self.cluster.workload == WorkloadKind::Backups {
            self.disasters.image = self.latest_backup().map(|(_, backup)| backup);
        }
    }

    fn latest_backup(&self) -> Option<(BlockServiceId, Backup)> {
        let ledger = self.common.backups.borrow();
        let ours = ledger.newest().filter(|(_, cut)| cut.manifest.cluster_id[..] == self.cluster.id.0[..]);
        let (place, cut) = ours.max_by_key(|(_, cut)| cut.manifest.cut)?;
        Some((place, Backup { folder: ledger.folders.borrow().of(place), cut: Rc::clone(cut) }))
    }

    /// Starts the stores from the image, under the same cluster id. The janitor must report the newer backup,
    /// and keep it.
    pub(crate) fn go_back(&mut self) -> Result<(), Violation> {
        let Some((image, (place, latest))) = self.disasters.image.take().zip(self.latest_backup()) else {
            return Ok(());
        };
        let latest = &latest.cut.manifest;
        if latest.cut <= image.cut.manifest.cut {
            return Ok(());
        }
        self.report.fault("stores that go back");
        self.disasters.has_gone_back = true;
        let stores = self.select(|node| !matches!(node, Node::Blocks(_)));
        stores.iter().for_each(|&id| self.crash(id));
        self.cluster.restores += 1;
        stores.iter().for_each(|&id| self.reinstall(id));
        self.restore(&image).map_err(|what| Check::Places.violated(what))?;
        self.late.clear();
        self.select(|node| node.kind().is_some()).into_iter().try_for_each(|id| self.start(id))?;
        self.run_for(INTERLUDE)?;
        // The image was written like a restore, but nothing marks it as outdated.
        self.review();
        let common = Rc::clone(&self.common);
        self.run_task(async move |port| janitor::back_up(port, common, ROUNDS_AFTER_GOING_BACK).await)?;
        let folder = self.common.backups.borrow().folders.borrow().of(place);
        let mut names = files::runs(latest)
            .flat_map(BackupFileName::of_run)
            .chain([BackupFileName::Manifest(latest.number)]);
        if let Some(name) = names.find(|name| !folder.files.contains_key(&name.to_string())) {
            return Err(Check::Places.violated(format!("BK-8: older stores have deleted {name} of {place}")));
        }
        match self.map().and_then(|map| map.backup_settings?.newer) {
            Some(_) => Ok(()),
            None => Err(Check::Places.violated("BK-8: the newer backup is not reported".to_owned())),
        }
    }

    /// Raises the replica count again, because a restored cluster starts with one replica.
    fn raise_replicas(&mut self) {
        let replicas = self.cluster.replicas;
        if self.cluster.restores > 0 && self.map().is_some_and(|map| map.replicas < replicas) {
            self.operator(Op::RaiseReplicas(pb::RaiseReplicas { replicas }));
        }
    }

    /// Returns the latest cut on the disks. Returns `None` if faults left no cut that is guaranteed to be
    /// restorable, or destroyed too many of its blocks.
    fn backup_to_restore(&self) -> Result<Option<Backup>, Violation> {
        let ledger = self.common.backups.borrow();
        let is_ours = |cut: &Cut| cut.manifest.cluster_id[..] == self.cluster.id.0[..];
        let on_disks =
            ledger.newest().filter(|(place, cut)| Some(*place) != self.common.bucket_id() && is_ours(cut));
        let on_disks: Vec<_> = on_disks.collect();
        let is_promised = on_disks.iter().any(|(_, cut)| ledger.is_untouched(cut));
        let latest = on_disks.into_iter().max_by_key(|(_, cut)| cut.manifest.cut);
        let Some((place, cut)) = latest.filter(|_| is_promised) else { return Ok(None) };
        if !ledger.is_untouched(cut) {
            let what =
                format!("BK-2: the latest cut, of {place}, names garbage, and an earlier one does not");
            return Err(Check::Horizon.violated(what));
        }
        let backup = Backup { folder: ledger.folders.borrow().of(place), cut: Rc::clone(cut) };
        Ok(cut.spans.iter().all(|(_, span)| self.has_enough_of(span)).then_some(backup))
    }

    /// Returns whether enough blocks of the span survived, since faults only spare what the live cluster
    /// needs. An erased block counts as present, so that the checkers report it as missing.
    fn has_enough_of(&self, span: &pb::Span) -> bool {
        let Some(blocks) = span.blocks.as_ref().filter(|_| !span.is_object()) else { return true };
        let is_taken = |block: &&pb::Block| {
            let has_lost = |disk: &Disk| disk.lost || disk.damaged.contains(&BlockId(block.block));
            self.disks().any(|disk| disk.identity.service.0 == block.block_service && has_lost(disk))
        };
        blocks.blocks.iter().filter(is_taken).count() <= blocks.parity as usize
    }

    fn strike(&mut self, backup: &Backup) -> Result<(), Violation> {
        let manifest = &backup.cut.manifest;
        self.kernel.note(format_args!("restore of the cut at {}", manifest.cut));
        self.report.fault("restore");
        self.disasters.image = None;
        let mut restored = Cluster { restores: self.cluster.restores + 1, ..self.cluster.clone() };
        if self.cluster.bug != Some(Bug::IdKept) {
            self.kernel.rng.fill_bytes(&mut restored.id.0[1..]);
        }
        let block_hosts = self.select(|node| matches!(node, Node::Blocks(_)));
        self.move_block_hosts(&block_hosts, &restored)?;
        if self.disasters.are_old_hosts_back {
            self.run_old_hosts(&block_hosts, &restored)?;
        }
        let mut wrong = Vec::new();
        Check::Ids.run(&mut wrong, |found| ids::check(self, found));
        wrong.into_iter().next().map_or(Ok(()), Err)?;
        let others = self.select(|node| !matches!(node, Node::Blocks(_)));
        others.iter().for_each(|&id| self.crash(id));
        // A manifest may have survived the crash of its host. Examine it while the oracle still knows the old
        // cluster's logs.
        crate::check::backups::watch(self)?;
        self.cluster = restored;
        others.iter().for_each(|&id| self.reinstall(id));
        let tables = self.restore(backup).map_err(|what| Check::Places.violated(what))?;
        self.cut_history(&backup.cut, &tables).map_err(|what| Check::Rows.violated(what))?;
        self.common.left.set(self.common.left.get().max(self.disasters.operations_after));
        self.late.clear();
        others.into_iter().try_for_each(|id| self.start(id))
    }

    /// Restarts these hosts as members of `cluster`. They adopt the disks that they are allowed to.
    fn move_block_hosts(&mut self, hosts: &[NodeId], cluster: &Cluster) -> Result<(), Violation> {
        for &id in hosts {
            self.crash(id);
            if let Node::Blocks(host) = &mut self.nodes[id.0] {
                host.cluster = cluster.clone();
            }
            self.start(id)?;
        }
        Ok(())
    }

    /// Simulates an old cluster that was only unreachable. Its stores and clients keep running, and half of
    /// the disks return to its hosts.
    fn run_old_hosts(&mut self, block_hosts: &[NodeId], restored: &Cluster) -> Result<(), Violation> {
        self.report.fault("old hosts after a restore");
        let changes = |world: &World| -> u64 {
            world.nodes.iter().map(|node| if let Node::Blocks(host) = node { host.changes } else { 0 }).sum()
        };
        let before = changes(self);
        let left = self.common.left.get();
        let failures = self.common.history.borrow().failures.len();
        let old_hosts: Vec<NodeId> = block_hosts.iter().copied().step_by(2).collect();
        self.move_block_hosts(&old_hosts, &self.cluster.clone())?;
        self.disasters.do_old_hosts_run = true;
        self.run_for(INTERLUDE)?;
        self.disasters.do_old_hosts_run = false;
        // Discard the failures of the old cluster's clients, which could not reach any block.
        self.common.history.borrow_mut().failures.truncate(failures);
        self.common.left.set(left);
        match changes(self) - before {
            0 => self.move_block_hosts(&old_hosts, restored),
            count => {
                Err(Check::Fence.violated(format!("BK-5: the old cluster has changed disks {count} times")))
            }
        }
    }

    /// Gives a stopped node the new cluster's settings. A store also gets an empty disk.
    fn reinstall(&mut self, id: NodeId) {
        let kernel = &mut self.kernel;
        let cluster = self.cluster.clone();
        let node = &mut self.nodes[id.0];
        let me = node.me().clone();
        match node {
            Node::Registry(host) => **host = Registry::new(kernel, me, cluster),
            Node::Shards(host) => **host = ShardStore::new(kernel, me, cluster, Release::Today),
            Node::Coordinator(host) => **host = Coordinator::new(kernel, me, cluster),
            Node::Client(client) => client.cluster = cluster,
            Node::Blocks(_) => {}
        }
    }

    /// Restores the backup into the stores of the first machine.
    fn restore(&mut self, Backup { folder, cut }: &Backup) -> Result<Tables, String> {
        let manifest = &cut.manifest;
        let bug = self.cluster.bug;
        let latest = manifest.groups.iter().map(|group| group.clock).fold(manifest.cut, u64::max);
        let now = wall(self.kernel.now, self.clocks[0].0).max(Time(latest).next());
        let restores =
            if bug == Some(Bug::FixedSkip) { 1 } else { self.cluster.restores - manifest.restores };
        let tables = replaying::replay(folder, manifest, bug, Some(IdSkip { restores, now }))?;
        let hosts = self.on_machine(0);
        let store = |&id: &NodeId| Some((self.store_of(id)?, self.nodes[id.0].kind()?));
        let restored = Restored {
            cluster: self.cluster.id,
            restores: self.cluster.restores,
            restores_of_backup: manifest.restores,
            cut: Time(manifest.cut),
            now,
            stores: hosts.iter().filter_map(store).collect(),
            host: "host0".to_owned(),
            has_old_secret: true,
            newer: self
                .common
                .backups
                .borrow()
                .newest()
                .map(|(place, cut)| pb::NewerBackup { block_service: place.0, cut: cut.manifest.cut })
                .max_by_key(|newer| newer.cut)
                .filter(|_| !self.disasters.has_gone_back),
            is_read_only: false,
            skipped_blocks: Vec::new(),
        };
        let backed_up = replaying::registry(folder, manifest)?;
        let mut registry = restored::rows(&backed_up, &restored).map_err(|error| error.to_string())?;
        drop_other_shards(&mut registry, self.cluster.shards);
        if bug == Some(Bug::NoSkipForAreas) {
            keep_area_numbers(&backed_up, &mut registry);
        }
        self.kernel.oracle.forget_groups();
        self.passing.clear();
        self.drained.clear();
        for (group, table) in tables.all().chain([(GroupId::SHUCKLE, &registry)]) {
            self.disasters.ids.begin(group, table);
            let kind = eggs_shuckle_core::kind_of(group);
            let id = hosts.iter().find(|id| self.nodes[id.0].kind() == kind).ok_or("a store is missing")?;
            with_store!(&mut self.nodes[id.0], |host| host.store.restore(group, table))
                .transpose()
                .map_err(|error| error.to_string())?;
        }
        Ok(tables)
    }

    /// Makes clients and checkers forget everything that is not in the backup.
    fn cut_history(&mut self, cut: &Cut, tables: &Tables) -> Result<(), String> {
        let common = &self.common;
        let facts = Facts::of_tables(&tables.shards)?;
        let mut history = common.history.borrow_mut();
        history.cut(cut.began..cut.written_at, Time(cut.manifest.cut));
        let maker = |&directory: &_| history.get(facts.uid(directory)?);
        let is_certain =
            |directory: &_| maker(directory).is_some_and(|made| made.outcome == Outcome::Acknowledged);
        common.directories.borrow_mut().retain(is_certain);
        common.recent.take();
        common.moving.take();
        common.traps.take();
        common.snapshots.take();
        common.witnessed.forget();
        let on_disks =
            self.disks().flat_map(|disk| disk.segments.blocks().map(|id| (disk.identity.service.0, id.0)));
        let mut stored: Vec<_> = on_disks.collect();
        for bucket in common.bucket.iter().map(|bucket| bucket.borrow()) {
            stored.extend(bucket.objects.keys().map(|id| (bucket.identity.service.0, id.0)));
        }
        let mut ledger = common.backups.borrow_mut();
        ledger.unnamed = stored.into_iter().filter(|block| !facts.known_blocks.contains(block)).collect();
        ledger.forget_garbage();
        Ok(())
    }
}

/// Removes the shards that this run does not use. A restored registry lists all 256.
fn drop_other_shards(registry: &mut MemoryTable, shards: usize) {
    let key = |shard| [&b"G"[..], &GroupId::from(shard).0.to_be_bytes()].concat().into();
    registry.apply(Batch { changes: ShardId::all().skip(shards).map(|shard| (key(shard), None)).collect() });
}

/// Resets the area counter to its backed-up value, to plant [`Bug::NoSkipForAreas`].
fn keep_area_numbers(backed_up: &MemoryTable, restored: &mut MemoryTable) {
    let meta = |table: &MemoryTable| {
        pb::RegistryMetaRow::decode(table.get(META_KEY).ok().flatten().unwrap_or_default())
            .unwrap_or_default()
    };
    let row = pb::RegistryMetaRow { areas_added: meta(backed_up).areas_added, ..meta(restored) };
    restored.apply(Batch { changes: vec![(Bytes::from_static(META_KEY), Some(encode(&row)))] });
}
