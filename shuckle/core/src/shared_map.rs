//! Caches one built map for all callers until it is out of date (RG-32, ADR 0041).
//!
//! The map has two forms, each with its own version. Daemons and admin tools get the whole map. Clients
//! refresh only the [`routes`], which contain no statistics and so stay the same while the cluster is busy.
//!
//! A new field of the map needs no change here. It automatically becomes part of the whole map and its
//! version, but not of the routes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_machine::{ByRef, Table, TableError, group};
use eggs_proto::limits::{CLOCK_OFFSET_MAX, STALE_AFTER};
use eggs_proto::map_changes::{RowHashes, shorten};
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{Message, Time, pb};

use crate::backups::reports;
use crate::health::Health;

/// The map is rebuilt after this time, because missing heartbeats also change it.
const MAP_REUSED_FOR: Duration = Duration::from_millis(200);
/// Number of earlier map versions from which a caller can be sent only the changed rows. A watcher polls
/// every five seconds.
const VERSIONS_KEPT: usize = 64;

/// The map as it was built at one moment.
#[derive(Debug)]
pub struct SharedMap {
    pub(crate) whole: pb::ClusterMapReply,
    routes: pb::ClusterMapReply,
    /// The keys of the block services in `whole`, in the same order (RG-8).
    keys: Vec<Bytes>,
    /// The most recent versions of `whole`, starting with this one.
    versions: VecDeque<(u64, Arc<RowHashes>)>,
}

/// The last map that was built, and what has happened since.
#[derive(Debug, Default)]
pub(crate) struct LastMap {
    /// The map, and the group's clock when it was built. Every applied entry advances that clock.
    built: Option<(Arc<SharedMap>, Time)>,
    /// Whether a report has arrived since the map was built.
    has_reports: bool,
    builds: u64,
}

impl LastMap {
    /// Records a request. Any request that is not listed here may change the map.
    pub(crate) fn note(&mut self, op: &Op) {
        self.has_reports |= !matches!(
            op,
            Op::Hello(_)
                | Op::Map(_)
                | Op::RegisterMount(_)
                | Op::ListMounts(_)
                | Op::ListCaches(_)
                | Op::ListExports(_)
                | Op::Whoami(_)
                | Op::ListGrants(_)
                | Op::ListAreas(_)
                | Op::FindSettings(_)
                | Op::ListHandovers(_)
                | Op::ListAccessKeys(_)
                | Op::ReportActivity(_)
                | Op::ListActivity(_)
                | Op::ReadSamples(_)
                | Op::ListEvents(_)
                | Op::ListProblems(_)
                | Op::ListAudit(_)
        );
    }
}

impl Health {
    /// Returns a map that is recent enough for `op`. It reflects all rows and all heartbeats, except that
    /// callers that poll regularly may miss the heartbeats of the last `MAP_REUSED_FOR`. This keeps the
    /// number of builds independent of the number of callers and hosts.
    ///
    /// # Errors
    /// If the table fails.
    pub fn shared_map<T: Table + ?Sized>(
        &mut self,
        view: &T,
        op: &pb::ClusterMap,
        now: Time,
    ) -> Result<Arc<SharedMap>, TableError> {
        let view: &dyn Table = &ByRef(view);
        let applied = group::clock(view)?;
        // The map must not lag right after a start, when the cluster is waiting for the first heartbeats.
        let may_lag = (op.routes_only || op.known_version != 0) && now.since(self.started_at) >= STALE_AFTER;
        if let Some((map, rows)) = &self.last_map.built
            && *rows == applied
            && now.since(Time(map.whole.now)) < MAP_REUSED_FOR
            && (may_lag || !self.last_map.has_reports)
        {
            return Ok(Arc::clone(map));
        }
        let mut map = SharedMap::of(self.map(view, now, true)?);
        let earlier = self.last_map.built.iter().flat_map(|(last, _)| &last.versions);
        map.versions.extend(
            earlier.filter(|(version, _)| *version != map.whole.version).take(VERSIONS_KEPT).cloned(),
        );
        let map = Arc::new(map);
        let built = Some((Arc::clone(&map), applied));
        let builds = self.last_map.builds + 1;
        self.last_map = LastMap { built, has_reports: false, builds };
        Ok(map)
    }

    /// Returns a map that is younger than `age`. Daemons poll more often than that, so this usually builds
    /// nothing.
    pub(crate) fn recent_map(
        &mut self,
        view: &dyn Table,
        now: Time,
        age: Duration,
    ) -> Result<Arc<SharedMap>, TableError> {
        match &self.last_map.built {
            Some((map, _)) if now.since(Time(map.whole.now)) < age => Ok(Arc::clone(map)),
            _ => self.shared_map(view, &pb::ClusterMap::default(), now),
        }
    }

    /// Returns how many times [`Health::shared_map`] has built the map.
    pub fn map_builds(&self) -> u64 {
        self.last_map.builds
    }
}

impl SharedMap {
    fn of(mut whole: pb::ClusterMapReply) -> SharedMap {
        // Keys count towards the version, because a restored disk supplies its key while nothing else in its
        // row may change.
        let timeless = without_times(whole.clone());
        let keys = whole.block_services.iter_mut().map(|info| std::mem::take(&mut info.key)).collect();
        let mut routes = routes(&whole);
        routes.version = version(routes.clone());
        let hashes = Arc::new(RowHashes::of(&timeless));
        whole.version = version(timeless);
        SharedMap { versions: [(whole.version, hashes)].into(), whole, routes, keys }
    }

    /// Whether the caller has this map already.
    pub fn is_known(&self, op: &pb::ClusterMap) -> bool {
        op.known_version == if op.routes_only { self.routes.version } else { self.whole.version }
    }

    /// Builds the reply to `op` at the time `now`.
    pub fn answer(&self, op: &pb::ClusterMap, now: Time) -> pb::ClusterMapReply {
        let form = if op.routes_only { &self.routes } else { &self.whole };
        if self.is_known(op) {
            let version = form.version;
            let access = form.access.clone();
            return pb::ClusterMapReply {
                now: now.0,
                version,
                access,
                unchanged: true,
                ..Default::default()
            };
        }
        let mut map = pb::ClusterMapReply { now: now.0, ..form.clone() };
        if op.with_keys {
            map.block_services.iter_mut().zip(&self.keys).for_each(|(info, key)| info.key = key.clone());
        }
        let known = self.versions.iter().find(|(version, _)| *version == op.known_version);
        if let Some((_, known)) = known.filter(|_| op.takes_changes && !op.routes_only) {
            shorten(&mut map, &self.versions[0].1, known);
        }
        map
    }
}

/// Returns the part of a map that a client needs to reach groups and disks.
pub fn routes(map: &pb::ClusterMapReply) -> pb::ClusterMapReply {
    let store = |info: &pb::StoreInfo| pb::StoreInfo {
        id: info.id,
        kind: info.kind,
        host: info.host.clone(),
        address: info.address.clone(),
        alive: info.alive,
        replicas: info.replicas,
        ..Default::default()
    };
    let group = |place: &pb::GroupPlace| pb::GroupPlace {
        group: place.group,
        leader: place.leader,
        alive: place.alive,
        voters: place.voters.clone(),
        wanted: place.wanted.clone(),
        preferred: place.preferred,
        founding: place.founding.clone(),
        ..Default::default()
    };
    // Include the host and path only for offline disks, which clients name in their errors.
    let if_away = |info: &pb::BlockServiceInfo, text: &str| {
        if crate::away::is_away(info) { text.to_owned() } else { String::new() }
    };
    let disk = |info: &pb::BlockServiceInfo| pb::BlockServiceInfo {
        id: info.id,
        host: if_away(info, &info.host),
        path: if_away(info, &info.path),
        address: info.address.clone(),
        flags: info.flags,
        storage_class: info.storage_class,
        also_at: info.also_at.clone(),
        ..Default::default()
    };
    pb::ClusterMapReply {
        stores: map.stores.iter().map(store).collect(),
        groups: map.groups.iter().map(group).collect(),
        block_services: map.block_services.iter().map(disk).collect(),
        replicas: map.replicas,
        level: map.level,
        layouts: map.layouts.clone(),
        went_back_at: map.went_back_at,
        calendar: map.calendar.clone(),
        access: map.access.as_ref().map(|access| pb::Access { closed: access.closed, ..Default::default() }),
        ..Default::default()
    }
}

/// Removes the values that change even in an idle cluster.
fn without_times(mut map: pb::ClusterMapReply) -> pb::ClusterMapReply {
    reports::without_times(&mut map);
    map.now = 0;
    for store in &mut map.stores {
        // Round the offsets instead of clearing them: watchers keep a row until it changes, and must learn of
        // a wrong clock.
        store.last_seen = 0;
        store.clock_offset /= CLOCK_OFFSET_MAX.as_nanos() as i64;
        store.clock_lead /= CLOCK_OFFSET_MAX.as_nanos() as u64;
    }
    for disk in &mut map.block_services {
        (disk.last_seen, disk.available_bytes) = (0, about(disk.available_bytes));
        disk.repair.iter_mut().for_each(|outlook| outlook.seconds_left = 0);
    }
    map.groups.iter_mut().for_each(|group| group.last_seen = 0);
    map.janitor.iter_mut().for_each(|janitor| (janitor.last_seen, janitor.totals_current_to) = (0, 0));
    map.spans.iter_mut().for_each(|spans| spans.counted_at = 0);
    map
}

/// Keeps only the highest seven bits of `bytes`. Other programs also write to the disks' filesystems, so
/// without rounding every heartbeat would give all watchers a new map.
fn about(bytes: u64) -> u64 {
    let low = (u64::BITS - bytes.leading_zeros()).saturating_sub(7);
    bytes >> low << low
}

/// Derives a version from the map's contents, so that it is stable across leaders. The result is never 0,
/// which means no version.
fn version(map: pb::ClusterMapReply) -> u64 {
    let reply = pb::RegistryReply { header: None, result: Some(pb::registry_reply::Result::Map(map)) };
    let mut version = [0; 8];
    blake3::Hasher::new().update(&reply.encode_to_vec()).finalize_xof().fill(&mut version);
    u64::from_le_bytes(version).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_gets_a_row_whose_key_alone_has_changed() {
        let [known, mut map] = ["", "new"].map(|key| {
            let disk = |id, key: &'static str| pb::BlockServiceInfo {
                id,
                last_seen: 1,
                key: key.into(),
                ..Default::default()
            };
            SharedMap::of(pb::ClusterMapReply {
                block_services: vec![disk(1, "same"), disk(2, key)],
                ..Default::default()
            })
        });
        map.versions.extend(known.versions);
        let op = pb::ClusterMap {
            known_version: known.whole.version,
            with_keys: true,
            takes_changes: true,
            routes_only: false,
        };
        assert_eq!(
            map.answer(&op, Time(1)).block_services.into_iter().map(|disk| disk.key).collect::<Vec<_>>(),
            ["new"]
        );
    }

    #[test]
    fn map_version_ignores_small_changes_in_free_space() {
        let map = |available_bytes, used_bytes| {
            let service = pb::BlockServiceInfo { id: 1, available_bytes, used_bytes, ..Default::default() };
            let map = pb::ClusterMapReply { block_services: vec![service], ..Default::default() };
            SharedMap::of(map).whole.version
        };
        let large = 250 << 30;
        assert_eq!(map(large, 0), map(large + (1 << 29), 0));
        assert_ne!(map(large, 0), map(large, 1));
        assert_ne!(map(large, 0), map(large + (1 << 33), 0));
        // Every byte counts when a disk is almost full.
        for room in 0..128 {
            assert_ne!(map(room, 0), map(room + 1, 0), "{room}");
        }
        assert_eq!(about(u64::MAX), 127 << 57);
    }
}
