//! Builds the cluster map from the rows and the heartbeats.

use std::collections::BTreeMap;

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{LEVEL_0_5_0, LEVEL_PLACEHOLDERS, STALE_AFTER};
use eggs_proto::tiers::is_bucket;
use eggs_proto::{BlockServiceId, GroupId, StoreId, Time, flags, pb};
use eggs_rules::hardware::Hardware;

use crate::access::{access_counts, access_of};
use crate::health::{BadBlockReports, Health};
use crate::machine::same_set;
use crate::{doubts, drives, schema, usage};

impl Health {
    /// Builds the map of which stores and disks serve what, and their state, sorted by id. Keys are included
    /// only on request (RG-8). Addresses come from the last heartbeat, which may not be logged yet.
    ///
    /// # Errors
    /// If the table fails.
    pub fn map<T: Table + ?Sized>(
        &self,
        view: &T,
        now: Time,
        with_keys: bool,
    ) -> Result<pb::ClusterMapReply, TableError> {
        let view: &dyn Table = &ByRef(view);
        let groups = schema::groups(view)?.into_iter();
        let groups: Vec<pb::GroupPlace> = groups.map(|(group, row)| self.place(group, row, now)).collect();
        let mut replicas: BTreeMap<u64, (u32, u32)> = BTreeMap::new();
        for place in &groups {
            let members = place.voters.iter().chain(&place.learners);
            // The group is not founded yet, so the wanted members are used.
            let wanted = if place.voters.is_empty() { &place.wanted[..] } else { &[] };
            members.chain(wanted).for_each(|&id| replicas.entry(id).or_default().0 += 1);
            if place.leader != 0 {
                replicas.entry(place.leader).or_default().1 += 1;
            }
        }
        let rows = schema::stores(view)?;
        let mut unheard = rows.iter().any(|(id, _)| self.is_awaited(*id));
        // Keep waiting until each group's leader has reported. A store's heartbeat may predate an election,
        // including the election of this registry leader.
        unheard |= groups.iter().any(|place| !place.voters.is_empty() && place.last_seen == 0);
        let stores = rows.into_iter().map(|(id, row)| {
            let (replicas, leaders) = replicas.get(&id.0).copied().unwrap_or_default();
            pb::StoreInfo { replicas, leaders, ..self.store_info(id, row, now) }
        });
        // Find each host's latest heartbeat. A host that sends heartbeats reports all of its disks, so a disk
        // that it omits is missing.
        let mut hosts: BTreeMap<&str, Time> = BTreeMap::new();
        for service in self.services.values() {
            let seen = hosts.entry(&service.address).or_default();
            *seen = service.last_seen.max(*seen);
        }
        let services = schema::block_services(view)?;
        unheard |= services.iter().any(|(id, _)| !self.services.contains_key(id));
        let devices = services.iter().map(|(id, row)| (id.0, row.device)).collect::<BTreeMap<_, _>>();
        let block_services = services.into_iter().map(|(id, row)| {
            let address = self.services.get(&id).map_or(&row.address, |heard| &heard.address);
            let host_seen = hosts.get(address.as_str()).copied().unwrap_or_default();
            self.block_service_info(id, row, host_seen, now, with_keys)
        });
        let meta = schema::meta(view)?.unwrap_or_default();
        let mut block_services: Vec<pb::BlockServiceInfo> = block_services.collect();
        let knows_drives = meta.level >= LEVEL_0_5_0;
        if knows_drives {
            drives::arrange(&mut block_services, &devices);
        }
        let pool_of = |id| self.services.get(&BlockServiceId(id)).map_or(0, |heard| heard.report.space_pool);
        drives::divide_shared_space(&mut block_services, pool_of);
        drives::mark_slow(&mut block_services);
        let hardware = || Hardware::new(&block_services, meta.losses).with_targets(meta.targets.clone());
        let mut map = pb::ClusterMapReply {
            kept: None,
            layouts: knows_drives.then(|| hardware().layouts()),
            spans: (meta.level >= LEVEL_PLACEHOLDERS).then(|| self.spans(&groups, &block_services, now)),
            stores: stores.collect(),
            block_services,
            groups,
            cuts: self.cuts(now),
            crossdir_transactions: self.transactions,
            slow_transactions: self.slow_transactions.clone(),
            janitor: self.janitors.info(now),
            jobs: schema::jobs(view)?,
            replicas: meta.replicas,
            level: meta.level,
            keep_ns: meta.keep_ns,
            grace_ns: meta.grace_ns,
            collection_paused: meta.collection_paused,
            has_quotas: meta.has_quotas,
            has_object_locks: meta.objects_locked_until != 0 && meta.level >= eggs_proto::limits::LEVEL_0_5_0,
            access: Some(access_of(&meta)),
            access_counts: Some(access_counts(view, now)?),
            now: now.0,
            version: 0,
            unchanged: false,
            listening: unheard && now.since(self.started_at) < STALE_AFTER,
            suspects_cut: self.suspects_cut(now),
            exports_behind: crate::exports::behind(view)?,
            lost_mounts: self.mounts.lost(now),
            has_unfinished_handovers: !crate::handovers::unfinished(view)?.is_empty(),
            backup_settings: None,
            doubts: None,
            went_back_at: meta.went_back_at,
            calendar: meta.calendar.clone(),
            reigns: meta.reigns.clone(),
        };
        self.add_outlooks(&mut map);
        self.add_backups(view, &mut map)?;
        self.add_doubts(&meta, &mut map);
        usage::settle(&mut map);
        Ok(map)
    }

    fn store_info(&self, id: StoreId, row: pb::StoreRow, now: Time) -> pb::StoreInfo {
        let heard = self.stores.get(&id);
        pb::StoreInfo {
            id: id.0,
            kind: row.kind,
            host: row.host,
            address: heard.map_or(row.address, |heard| heard.address.clone()),
            alive: self.alive(id, now),
            last_seen: heard.map_or(0, |heard| heard.last_seen.0),
            draining: row.draining,
            clock_offset: heard.map_or(0, |heard| heard.clock_offset),
            clock_lead: heard.map_or(0, |heard| heard.clock_lead),
            clock_leap_seconds: heard
                .and_then(|heard| heard.clock)
                .map_or(0, |clock| doubts::rounded_seconds(clock.leap_ns)),
            level: heard.map_or(0, |heard| heard.level),
            birthmark: heard.map_or(0, |heard| heard.birthmark),
            device: heard.map_or(0, |heard| heard.device),
            full: heard.is_some_and(|heard| heard.full),
            unchecked: heard.map_or(0, |heard| heard.unchecked),
            problem: heard.map(|heard| heard.problem.clone()).unwrap_or_default(),
            replicas: 0,
            leaders: 0,
            registered_at: row.registered_at,
        }
    }

    fn place(&self, group: GroupId, row: pb::GroupRow, now: Time) -> pb::GroupPlace {
        let membership = self.membership(group, &row);
        let leader = self.leader(group, now);
        let last = self.last_lead(group);
        let alive = match last {
            Some(_) => leader.is_some(),
            None => self.patient(now) && membership.is_some(),
        };
        let busy = leader.filter(|lead| lead.load.per_second() > 0);
        let membership = membership.unwrap_or_default();
        let wanted = row.wanted.unwrap_or_default();
        // Hide the group's founding members once the membership has changed (RG-11). The row drops them too,
        // once the heartbeat is logged.
        let unchanged = membership.index == 0 && same_set(&row.founding, &wanted.voters);
        pb::GroupPlace {
            group: u32::from(group.0),
            leader: leader.map_or(0, |lead| lead.store.0),
            alive,
            last_seen: last.map_or(0, |lead| lead.last_seen.0),
            term: last.map_or(0, |lead| lead.term),
            applied_index: last.map_or(0, |lead| lead.applied_index),
            log_bytes: last.map_or(0, |lead| lead.log_bytes),
            weight: last.map_or(0, |lead| lead.weight),
            waiting_bytes: last.map_or(0, |lead| lead.waiting_bytes),
            requests_per_second: busy.map_or(0, |lead| lead.load.per_second()),
            busiest_directory: busy.map_or(0, |lead| lead.load.directory),
            voters: membership.voters,
            learners: membership.learners,
            conf_index: membership.index,
            wanted: wanted.voters,
            preferred: wanted.preferred,
            founding: if unchanged { row.founding } else { Vec::new() },
            progress: leader.map(|lead| lead.progress.clone()).unwrap_or_default(),
        }
    }

    fn block_service_info(
        &self,
        id: BlockServiceId,
        row: pb::BlockServiceRow,
        host_seen: Time,
        now: Time,
        with_keys: bool,
    ) -> pb::BlockServiceInfo {
        let health = self.services.get(&id);
        let fresh = match health {
            Some(health) => Self::fresh(health.last_seen, now),
            None => self.awaits_disk(&row, now),
        };
        let mut problem = health.map(|health| health.report.problem.clone()).unwrap_or_default();
        // After a restore, a disk that has not reported yet may be on any host. It is not marked as lost,
        // because shards would then forget its garbage blocks.
        if !fresh && problem.is_empty() && Self::fresh(host_seen, now) && !row.key.is_empty() {
            "its host no longer has it".clone_into(&mut problem);
        }
        // The disk has not reported yet, but is assumed to work. It will refuse blocks for which it has no
        // space.
        let unheard = if fresh { row.capacity_bytes.saturating_sub(row.used_bytes) } else { 0 };
        let stale = if fresh { 0 } else { flags::STALE };
        // A bucket is never marked as lost. Shards forget the garbage blocks of lost disks, but a bucket
        // still has its garbage when it comes back.
        let lost = match (is_bucket(row.storage_class, &row.path), problem.is_empty()) {
            (true, true) => flags::BUCKET,
            (true, false) => flags::BUCKET | flags::STALE,
            (false, true) => 0,
            (false, false) => flags::LOST,
        };
        let address = health.map_or(row.address, |health| health.address.clone());
        if problem.is_empty() && health.is_some_and(|health| health.report.opening) {
            "it is being opened".clone_into(&mut problem);
        }
        let recorded = row.unlisted_blocks.saturating_add(row.bad_blocks.into());
        pb::BlockServiceInfo {
            id: id.0,
            storage_class: row.storage_class,
            failure_domain: row.failure_domain,
            also_at: self.bucket_hosts.others(id, &address, now),
            address,
            flags: row.flags | stale | lost,
            capacity_bytes: health.map_or(row.capacity_bytes, |health| health.report.capacity_bytes),
            available_bytes: health.map_or(unheard, |health| health.report.available_bytes),
            used_bytes: health.map_or(row.used_bytes, |health| health.report.used_bytes),
            blocks: health.map_or(row.blocks, |health| health.report.blocks),
            last_seen: health.map_or(0, |health| health.last_seen.0),
            registered_at: row.registered_at,
            path: row.path,
            io_errors: health.map_or(0, |health| health.report.io_errors),
            reported_blocks: recorded.saturating_add(self.reports.get(&id).map_or(0, BadBlockReports::count)),
            lost_blocks: row.lost_blocks,
            scrub: row.scrub,
            was_closed_before_upgrade: row.was_closed_before_upgrade,
            write_error: health.map(|health| health.report.write_error.clone()).unwrap_or_default(),
            io_errors_overcome: health.map_or(0, |health| health.report.io_errors_overcome),
            is_of_up: false,
            problem,
            read_only: health.is_some_and(|health| health.report.read_only),
            dead_bytes: health.map_or(0, |health| health.report.dead_bytes),
            key: if with_keys { row.key } else { bytes::Bytes::new() },
            host: health.map_or(row.host, |health| health.host.clone()),
            erased_blocks: health.map_or(0, |health| health.report.erased_blocks),
            backup_bytes: health.map_or(0, |health| health.report.backup_bytes),
            device: health.map_or(0, |health| health.report.device),
            is_encrypted: health.is_some_and(|health| health.report.is_encrypted),
            blocks_max: health.map_or(0, |health| health.report.blocks_max),
            write_micros: health.map_or(0, |health| health.report.write_micros),
            is_slow: false,
            shares_drive_with: 0,
            repair: None,
        }
    }
}
