//! The cluster's state, whose model is in `eggs-report-core`, and the metrics derived from it.

use std::time::Duration;

use eggs_proto::{ClusterId, GroupId, Time, pb};
pub use eggs_report_core::*;
#[doc(hidden)]
pub use eggs_report_core::{Disk as BlockService, Maintenance as Upkeep};
use eggs_shuckle_core::repairs::{self, Emptying};
use eggs_shuckle_core::{away, findings, safety};
use serde::Serialize;

#[doc(hidden)]
pub type KnownHost = Host<u32>;
#[doc(hidden)]
pub type Task = eggs_report_core::Task<String>;

/// The cluster as one shuckle knows it at one moment.
#[derive(Debug, Clone)]
pub struct Known {
    pub cluster: ClusterId,
    /// When the cluster was created; unset if that is not known here yet.
    pub created_at: Time,
    /// Time since this shuckle started.
    pub uptime: Duration,
    /// Whether this shuckle leads the registry.
    pub leads: bool,
    /// HOST:PORT of the leader, if another shuckle leads.
    pub leader: String,
    /// The time of the map.
    #[doc(hidden)]
    pub now: Time,
    pub map: pb::ClusterMapReply,
    pub mounts: Vec<pb::MountInfo>,
    /// Why the map is out of date.
    pub trouble: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct Cluster {
    #[serde(flatten)]
    pub summary: Summary,
    pub shards: Vec<Group>,
    /// The coordinator's group and the registry's.
    pub groups: Vec<Group>,
    pub stores: Vec<Store>,
    pub block_services: Vec<Disk>,
    pub janitor: Maintenance,
    pub mounts: Vec<Mount>,
}

impl Known {
    pub fn cluster(&self) -> Cluster {
        let view = view::View::new(&self.map);
        Cluster {
            summary: self.summary(),
            shards: self.shards(),
            groups: vec![Group::of(&view, GroupId::CROSSDIR), Group::of(&view, GroupId::SHUCKLE)],
            stores: self.stores(),
            block_services: self.block_services(),
            janitor: Maintenance::of(&self.map),
            mounts: self.mounts(),
        }
    }

    pub fn summary(&self) -> Summary {
        let trouble = self.trouble.clone().unwrap_or_default();
        let registry = Leader { here: self.leads, leader: self.leader.clone(), trouble };
        Summary::of(&self.map, self.cluster, self.created_at, self.uptime, registry)
    }

    pub fn shards(&self) -> Vec<Group> {
        Group::shards(&self.map)
    }

    pub fn stores(&self) -> Vec<Store> {
        Store::all(&self.map)
    }

    pub fn block_services(&self) -> Vec<Disk> {
        Disk::all(&self.map)
    }

    #[doc(hidden)]
    pub fn upkeep(&self) -> Maintenance {
        Maintenance::of(&self.map)
    }

    /// Returns the mounts, sorted by host and mountpoint.
    pub fn mounts(&self) -> Vec<Mount> {
        self.mounts.iter().map(|info| Mount::of(&self.map, info)).collect()
    }

    /// Writes the state to the metrics of the process.
    pub fn record(&self) {
        record_findings(&self.map);
        record_damage(&self.map);
        record_backups(&self.map);
        let summary = self.summary();
        record_safety(&safety::Safety::of(&self.map));
        let shards = summary.shard_counts;
        for (state, count) in [
            ("alive", shards.alive),
            ("degraded", shards.degraded),
            ("stale", shards.stale),
            ("missing", shards.missing),
        ] {
            metrics::gauge!("eggs_shuckle_shards", "state" => state).set(count as f64);
        }
        let stores = self.map.stores.iter().filter(|store| store.alive);
        let unchecked: f64 = stores.map(|store| f64::from(store.unchecked)).fold(0.0, |sum, more| sum + more);
        metrics::gauge!("eggs_shuckle_unchecked_replicas").set(unchecked);
        let waiting_bytes: u64 = self.map.groups.iter().map(|place| place.waiting_bytes).sum();
        metrics::gauge!("eggs_shuckle_waiting_bytes").set(waiting_bytes as f64);
        let disks = summary.block_service_counts;
        for (state, count) in [
            ("ok", disks.ok),
            ("restricted", disks.restricted),
            ("failing", disks.failing),
            ("stale", disks.stale),
            ("lost", disks.lost),
        ] {
            metrics::gauge!("eggs_shuckle_block_services", "state" => state).set(count as f64);
        }
        let storable = summary.can_store.map_or(f64::NAN, |room| room.bytes as f64);
        metrics::gauge!("eggs_shuckle_storable_bytes").set(storable);
        for class in summary.classes {
            for (name, value) in [
                ("eggs_shuckle_capacity_bytes", class.space.capacity_bytes),
                ("eggs_shuckle_available_bytes", class.space.available_bytes),
                ("eggs_shuckle_used_bytes", class.space.used_bytes),
                ("eggs_shuckle_blocks", class.space.blocks),
            ] {
                metrics::gauge!(name, "class" => class.name.clone()).set(value as f64);
            }
        }
        let alive = self.mounts.iter().filter(|info| info.alive).count();
        for (state, count) in [("alive", alive), ("away", self.mounts.len() - alive)] {
            metrics::gauge!("eggs_shuckle_mounts", "state" => state).set(count as f64);
        }
        metrics::gauge!("eggs_shuckle_crossdir_alive").set(f64::from(u8::from(summary.crossdir.alive)));
        metrics::gauge!("eggs_shuckle_transactions").set(f64::from(summary.crossdir.transactions));
        let late = repairs::collection(&self.map).map_or(0, |task| task.seconds_late);
        metrics::gauge!("eggs_shuckle_collection_late_seconds").set(late as f64);
        metrics::gauge!("eggs_shuckle_health").set(f64::from(summary.health.level));
    }
}

fn record_findings(map: &pb::ClusterMapReply) {
    let report = map.janitor.as_ref().and_then(|janitor| janitor.limits.as_ref());
    let nearly_full = report.map(|report| report.nearly_full.as_ref().map_or(0, |paths| paths.count));
    metrics::gauge!("eggs_shuckle_quotas_nearly_full")
        .set(nearly_full.map_or(f64::NAN, |count| count as f64));
    let found = findings::of(map);
    for &kind in findings::KINDS {
        let count = found.iter().filter(|finding| finding.kind == kind).count();
        metrics::gauge!("eggs_shuckle_findings", "finding" => findings::name(kind)).set(count as f64);
    }
}

/// Exports metrics about the damage that janitors have found. Janitors listen on loopback, where a monitoring
/// system cannot reach them.
fn record_damage(map: &pb::ClusterMapReply) {
    let at_risk = repairs::files_at_risk(map).unwrap_or_default();
    let left = repairs::emptying(map).into_iter().map(|(info, state)| match state {
        Emptying::Empty => 0,
        Emptying::Going(task) if task.bytes_total > 0 => task.bytes_total.saturating_sub(task.bytes_done),
        Emptying::Going(_) | Emptying::Waiting => info.used_bytes,
    });
    let undecided = map.block_services.iter().filter(|info| away::awaits_decision(info)).count();
    for (name, value) in [
        ("eggs_shuckle_lost_spans", repairs::lost_spans(map)),
        ("eggs_shuckle_files_without_redundancy", at_risk.files),
        ("eggs_shuckle_unreadable_files", at_risk.unreadable),
        ("eggs_shuckle_repair_bytes", left.fold(0, u64::saturating_add)),
        ("eggs_shuckle_disks_awaiting_decision", undecided as u64),
    ] {
        // Report NaN until a janitor has reported to this leader, because 0 would be a guess.
        metrics::gauge!(name).set(if map.janitor.is_some() { value as f64 } else { f64::NAN });
    }
    let reported = map.block_services.iter().map(|info| info.reported_blocks as f64).fold(0.0, |a, b| a + b);
    metrics::gauge!("eggs_shuckle_reported_blocks").set(reported);
    let is_alive = map.janitor.as_ref().is_some_and(|janitor| janitor.alive);
    metrics::gauge!("eggs_shuckle_janitor_alive").set(f64::from(u8::from(is_alive)));
}

/// Records the backup metrics. Unknown values are left out.
fn record_backups(map: &pb::ClusterMapReply) {
    // Backup locations can disappear, so remove the old series first.
    eggs_daemon::metrics::withdraw(|name| name.contains("_shuckle_backup_"));
    let Some(backups) = eggs_shuckle_core::backups::BackupSummary::of(map) else { return };
    let seconds = |age: Option<Duration>| age.map_or(f64::NAN, |age| age.as_secs_f64());
    for place in &backups.places {
        let kind = if place.is_bucket { "bucket" } else { "disk" };
        metrics::gauge!("eggs_shuckle_backup_age_seconds", "kind" => kind, "place" => place.name())
            .set(seconds(place.age));
    }
    let contents_age = backups.bucket().and_then(|bucket| bucket.contents_age);
    metrics::gauge!("eggs_shuckle_backup_contents_age_seconds").set(seconds(contents_age));
    let drill_age = backups.drill.map(|drill| drill.age);
    metrics::gauge!("eggs_shuckle_backup_drill_age_seconds").set(seconds(drill_age));
}

/// Records the cluster's current fault tolerance. Unknown values are NaN.
fn record_safety(safety: &safety::Safety) {
    let spare = safety.spare.ok();
    for (what, spare) in
        [("hosts", spare.map(|spare| spare.hosts)), ("disks", spare.and_then(|spare| spare.disks))]
    {
        metrics::gauge!("eggs_shuckle_can_lose", "what" => what).set(spare.map_or(f64::NAN, f64::from));
    }
    let Some(safety::Spans { all, crowded, exposed, .. }) = safety.spans else { return };
    let well = all.saturating_sub(crowded).saturating_sub(exposed);
    for (spread, spans) in [("well", well), ("crowded", crowded), ("exposed", exposed)] {
        metrics::gauge!("eggs_shuckle_spans", "spread" => spread).set(spans as f64);
    }
}
