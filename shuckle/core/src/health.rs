//! Cluster state that is known only from heartbeats: liveness, space and problems.
//!
//! This state is volatile, so a registry that starts or becomes the leader begins without any heartbeats.
//! During its `patience` period, it trusts its rows about where all stores and disks are, so that restarting
//! only the registry causes no disruption. A process that has locked the directories of the whole cluster
//! knows that no other process runs it, and uses no such period.
//!
//! Related modules: [`crate::stores`] handles stores and leaders, [`crate::level`] finds stores that are too
//! old, [`crate::map`] builds the cluster map, and [`crate::members`] checks admin requests about group
//! membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{BLOCK_SERVICES_MAX, SHARDS, STALE_AFTER};
use eggs_proto::tiers::is_bucket;
use eggs_proto::{BlockServiceId, GroupId, RegistryError, ServiceError, StoreId, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;
use pb::registry_request::Op;

use crate::activity::Activities;
use crate::away::Outlooks;
use crate::backups::{self, reports};
use crate::buckets::{self, BucketHosts};
use crate::caches::Caches;
use crate::claims::{CurrentHolder, PendingClaims};
use crate::cuts::ForwardedHeartbeats;
use crate::forgetting::is_forgotten;
use crate::history::{HistoryRecorder, audit, events};
use crate::machine::RequestAbort;
use crate::mounts::MountTable;
use crate::settings::SettingsIndex;
use crate::shared_map::LastMap;
use crate::shares::Janitors;
use crate::stores::{Lead, StoreHealth};
use crate::{
    access, access_keys, accounts, damage, disk_scrubs, doubts, drives, evidence, exports, grants, handovers,
    invitations, janitor, machine, members, pins, planner, schema, targets, usage, user_groups, users,
    validate,
};

/// A metadata daemon that was silent for this long has its replicas moved elsewhere, unless the settings say
/// otherwise.
pub const REPLACE_AFTER: Duration = Duration::from_secs(300);
/// Maximum number of bad blocks remembered for one block service. Further ones are only counted.
pub const REPORTED_PER_SERVICE_MAX: usize = 1024;
/// Maximum number of bad blocks remembered in total.
pub const REPORTED_MAX: usize = 65_536;
/// Capacity is logged again only after it has changed by more than `1 / CAPACITY_PARTS`, since shared
/// filesystems report a little less every second.
const CAPACITY_PARTS: u64 = 16;

/// The decision on how to handle a request.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "it is returned once and never stored, and programs match it")]
pub enum Step {
    /// Send this reply without logging anything.
    Answer(Reply),
    /// Log this command, and send the state machine's reply.
    Log(pb::RegistryCommand),
}

/// A block that was reported as missing or damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reported {
    pub file: u64,
    pub kind: pb::BadBlockKind,
    pub at: Time,
}

/// The registry's in-memory state, which is learned from heartbeats and is not replicated.
#[derive(Debug)]
pub struct Health {
    pub(crate) started_at: Time,
    patience: Duration,
    pub(crate) replace_after: Duration,
    /// The number of shards to create. This is all of them, except in simulations.
    pub(crate) shards: u16,
    pub(crate) stores: BTreeMap<StoreId, StoreHealth>,
    /// Maps each store whose address was taken over to the store that took it.
    pub(crate) replaced: BTreeMap<StoreId, StoreId>,
    pub(crate) leads: BTreeMap<GroupId, Lead>,
    /// Number of transactions in flight, as reported by the coordinator's leader.
    pub(crate) transactions: u32,
    pub(crate) slow_transactions: Vec<pb::TransactionInfo>,
    pub(crate) services: BTreeMap<BlockServiceId, ServiceHealth>,
    /// Metadata stores and disks that are waiting to register from a new address.
    pub(crate) claims: PendingClaims,
    pub(crate) detours: ForwardedHeartbeats,
    /// The bad blocks that were reported below feature level 6. [`damage`] stores later ones.
    pub(crate) reports: BTreeMap<BlockServiceId, BadBlockReports>,
    /// The disk at which the next listing of reported bad blocks begins.
    pub(crate) reports_from: BlockServiceId,
    /// The number of blocks in all `reports`.
    remembered: usize,
    pub(crate) janitors: Janitors,
    pub(crate) mounts: MountTable,
    pub(crate) keeper: Option<crate::credit::QuotaKeeper>,
    activities: Activities,
    pub(crate) history: HistoryRecorder,
    pub(crate) caches: Caches,
    pub(crate) bucket_hosts: BucketHosts,
    pub(crate) last_map: LastMap,
    pub(crate) settings_index: SettingsIndex,
    pub(crate) outlooks: Outlooks,
    pub(crate) backups: reports::BackupWatch,
    pub(crate) doubts: doubts::DoubtWatch,
    /// The last feature level that was proposed for the log.
    pub(crate) raising: u32,
    /// When the current access token epoch began, or when this registry became the leader.
    pub(crate) epoch_at: Time,
    /// The epoch of the newest access token seen so far.
    pub(crate) epoch_seen: u64,
    /// When each user was last issued an access token in this epoch, in the log's time.
    pub(crate) uses: BTreeMap<String, Time>,
}

#[derive(Debug, Clone)]
pub(crate) struct ServiceHealth {
    pub(crate) last_seen: Time,
    /// When the disk's row was last logged, or when its first heartbeat arrived.
    logged_at: Time,
    pub(crate) address: String,
    pub(crate) host: String,
    /// Boot id of the process, or 0 if it reports none.
    boot: u64,
    /// Boot id of the previous process, which must have ended.
    former_boot: Option<u64>,
    /// The disk's last report, without the key.
    pub(crate) report: pb::BlockServiceReport,
    pub(crate) level: u32,
    /// The last rollback-detection counter that the disk has reported. It may be newer than the stored
    /// counter.
    counter: Option<pb::DiskCounter>,
}

#[derive(Debug, Default)]
pub(crate) struct BadBlockReports {
    blocks: BTreeMap<u64, Reported>,
    /// Number of further bad blocks, which are only counted.
    more: u64,
}

impl BadBlockReports {
    pub(crate) fn count(&self) -> u64 {
        (self.blocks.len() as u64).saturating_add(self.more)
    }

    pub(crate) fn blocks(&self) -> impl ExactSizeIterator<Item = (u64, Reported)> {
        self.blocks.iter().map(|(&block, &reported)| (block, reported))
    }
}

impl Health {
    /// Creates an empty state. `patience` is [`STALE_AFTER`] or zero, as explained in the module
    /// documentation.
    pub fn new(now: Time, patience: Duration) -> Health {
        Health {
            started_at: now,
            patience,
            replace_after: REPLACE_AFTER,
            shards: SHARDS,
            stores: BTreeMap::new(),
            replaced: BTreeMap::new(),
            leads: BTreeMap::new(),
            transactions: 0,
            slow_transactions: Vec::new(),
            services: BTreeMap::new(),
            claims: PendingClaims::default(),
            detours: ForwardedHeartbeats::default(),
            reports: BTreeMap::new(),
            reports_from: BlockServiceId(0),
            remembered: 0,
            janitors: Janitors::default(),
            mounts: MountTable::default(),
            keeper: None,
            activities: Activities::default(),
            history: HistoryRecorder::default(),
            caches: Caches::default(),
            bucket_hosts: BucketHosts::default(),
            last_map: LastMap::default(),
            settings_index: SettingsIndex::default(),
            outlooks: Outlooks::default(),
            backups: reports::BackupWatch::default(),
            doubts: doubts::DoubtWatch::default(),
            raising: 0,
            epoch_at: now,
            epoch_seen: 0,
            uses: BTreeMap::new(),
        }
    }

    /// Overrides the time after which a silent store is replaced.
    #[must_use]
    pub fn with_replace_after(self, replace_after: Duration) -> Health {
        Health { replace_after, ..self }
    }

    /// Restricts the cluster to the first `shards` shards, for small simulations.
    #[must_use]
    pub fn with_shards(self, shards: u16) -> Health {
        Health { shards, ..self }
    }

    /// Decides how to handle a request that was [admitted](crate::admit()).
    ///
    /// # Errors
    /// If the table fails.
    pub fn request<T: Table + ?Sized>(&mut self, view: &T, op: &Op, now: Time) -> Result<Step, TableError> {
        let view: &dyn Table = &ByRef(view);
        self.last_map.note(op);
        self.history.samples.note(op, now);
        let step = match op {
            Op::Hello(_) => match machine::hello(view)? {
                Some(hello) => Ok(Step::Answer(Reply::Hello(hello))),
                None => Err(machine::founding().into()),
            },
            Op::Map(op) => Ok(Step::Answer(Reply::Map(self.shared_map(view, op, now)?.answer(op, now)))),
            Op::ReportBlocks(op) => self.report_blocks(view, op, now),
            Op::SetFlags(op) => self.set_flags(view, op, now),
            Op::RegisterStore(op) => self.register_store(view, op, now),
            Op::RegisterBlockServices(op) => self.register_block_services(view, op, now),
            Op::SetReplicas(op) => self.set_replicas(view, op, now),
            Op::DrainHost(op) => members::drain_host(view, op),
            Op::RegisterJanitor(op) => self
                .register_janitor(view, op, now)
                .inspect(|_| self.note_outlooks(op))
                .and_then(|step| handovers::announce(view, step))
                .and_then(|step| self.announce_backups(view, op.boot, step)),
            Op::ListBadBlocks(op) => self.list_bad_blocks(view, op),
            Op::PutJob(op) => janitor::put_job(view, op),
            Op::ForgetBlockServices(op) => self.forget_block_services(view, op, now),
            Op::PutPin(op) => pins::request(view, Command::PutPin(op.clone())),
            Op::DeletePin(op) => pins::request(view, Command::DeletePin(op.clone())),
            // The I/O shell checks purges with `list_pins`, after the other replicas have confirmed that this
            // one is still the leader.
            Op::CheckPurge(_) => Err(RegistryError::Internal.with("the shell checks purges").into()),
            Op::AllowLock(op) => crate::locked::allow(view, op),
            // The I/O shell has already checked the move by reading the directories from the shards.
            Op::AllowMove(_) => Ok(Step::Answer(Reply::Registered(pb::Registered::default()))),
            Op::ListPins(_) => Err(RegistryError::Internal.with("snapshots are read by `list_pins`").into()),
            Op::PauseCollection(op) if op.trusts_clock => self.trust_clock(view, now),
            Op::PauseCollection(op) => pins::request(view, Command::PauseCollection(*op)),
            Op::RegisterMount(op) => self.register_mount(op, None, now),
            Op::ListMounts(_) => Ok(Step::Answer(Reply::ListMounts(self.list_mounts(now)))),
            // The I/O shell issues access tokens with `get_pass`, after the other replicas have confirmed
            // that this one is still the leader.
            Op::GetPass(_) | Op::PassOf(_) => {
                Err(RegistryError::Internal.with("passes are made by `get_pass`").into())
            }
            Op::AddUser(op) => access::request(view, Command::AddUser(op.clone())),
            Op::RemoveUser(op) => access::request(view, Command::RemoveUser(op.clone())),
            Op::SetRole(op) => users::request_role(view, op),
            Op::SetGrant(op) => grants::request(view, op),
            Op::ListGrants(op) => grants::list(view, op).map(Step::Answer),
            Op::ListAreas(_) => Ok(Step::Answer(Reply::Areas(pb::AreaList { areas: schema::areas(view)? }))),
            Op::FinishArea(op) => grants::request_finish(view, op.clone()),
            Op::FindSettings(op) => self.find_settings(view, op, now),
            Op::ChangeHandover(op) => handovers::request(view, op),
            Op::ListHandovers(op) => self.list_handovers(view, op, now),
            Op::AddAccessKey(op) => access_keys::request(view, Command::AddAccessKey(op.clone())),
            Op::RemoveAccessKey(op) => access_keys::request(view, Command::RemoveAccessKey(op.clone())),
            Op::ListAccessKeys(op) => access_keys::list(view, op).map(Step::Answer),
            Op::GetAccessKey(_) => {
                Err(RegistryError::Internal.with("keys are read by `get_access_key`").into())
            }
            Op::Whoami(_) => Err(RegistryError::Internal.with("only the port knows the caller").into()),
            Op::ReportActivity(op) => self.activities.report(op, now),
            Op::ListActivity(op) => Ok(Step::Answer(Reply::Activities(self.activities.list(*op, now)))),
            Op::ReadSamples(op) => {
                Ok(Step::Answer(Reply::Samples(self.history.samples.read(view, *op, now)?)))
            }
            Op::ListEvents(op) => Ok(Step::Answer(Reply::Events(events::list(view, *op)?))),
            Op::ListProblems(_) => Ok(Step::Answer(Reply::Events(self.history.events.problems(view)?))),
            Op::ListAudit(op) => Ok(Step::Answer(Reply::AuditEntries(audit::list(view, *op)?))),
            Op::NoteChange(op) => audit::note(view, op),
            Op::ListUsers(_) => Ok(Step::Answer(Reply::ListUsers(self.list_users(view)?))),
            Op::Invite(op) => access::request(view, Command::Invite(op.clone())),
            // The invitation's expiry cannot be checked here, because the log's time is unknown. A caller
            // that knows that time uses `let_in` instead, and the check is repeated when the command is
            // applied.
            Op::Join(op) => invitations::request(view, op, Time::ZERO),
            Op::ListCaches(op) => self.list_caches(view, op, now),
            Op::ChangeExport(op) => exports::request(view, op),
            Op::ListExports(_) => exports::list(view).map(Step::Answer),
            Op::ReadRegistry(_) => Err(RegistryError::Internal.with("rows are read by `read_rows`").into()),
            Op::ChangeBackups(op) => backups::settings::request(view, op),
            Op::RenewUser(op) => users::request_renewal(view, op),
            Op::RaiseReplicas(op) => self.raise_replicas(view, *op, now),
            Op::SetLosses(op) => self.set_losses(view, *op, now),
            Op::ScrubDisks(op) => disk_scrubs::request(view, op),
            Op::Close(op) => self.close(view, *op, now),
            Op::TakeCredit(_) => Err(RegistryError::Internal.with("the shell gives credit").into()),
            Op::SetUser(op) => accounts::request(view, op),
            Op::ChangeUserGroup(op) => user_groups::request(view, op),
            Op::ListUserGroups(_) => Ok(Step::Answer(Reply::UserGroups(user_groups::list(view)?))),

            Op::AddShareLink(op) => crate::share_links::request(view, Command::AddShareLink(op.clone())),
            Op::RemoveShareLink(op) => {
                crate::share_links::request(view, Command::RemoveShareLink(op.clone()))
            }
            Op::ListShareLinks(_) | Op::OpenShareLink(_) => {
                Err(RegistryError::Internal.with("links are read by `share_links`").into())
            }
        };
        step.or_else(|stop| stop.reply().map(Step::Answer))
    }

    /// Returns the next command that the leader logs on its own, such as a new epoch or planned group
    /// changes. Call this again only after that command has been applied.
    ///
    /// # Errors
    /// If the table fails.
    pub fn next_command<T: Table + ?Sized>(
        &mut self,
        view: &T,
        now: Time,
    ) -> Result<Option<pb::RegistryCommand>, TableError> {
        let view: &dyn Table = &ByRef(view);
        let mut command = self.next_epoch(view, now)?.map(Command::RaiseEpoch);
        if command.is_none() {
            command = self.next_note(view, now)?;
        }
        if command.is_none() {
            let groups = planner::plan(view, self, now)?;
            command = (!groups.is_empty()).then_some(Command::PutGroups(pb::PutGroups { groups }));
        }
        Ok(command.map(|command| pb::RegistryCommand { command: Some(command), ..Default::default() }))
    }

    pub(crate) fn fresh(last_seen: Time, now: Time) -> bool {
        !last_seen.is_unset() && now.since(last_seen) < STALE_AFTER
    }

    /// Returns whether the registry started too recently to draw conclusions from missing heartbeats.
    pub(crate) fn patient(&self, now: Time) -> bool {
        now.since(self.started_at) < self.patience
    }

    /// Returns whether the registry still expects a silent disk at the address in its row. A row without a
    /// key has an address from before a restore.
    pub(crate) fn awaits_disk(&self, row: &pb::BlockServiceRow, now: Time) -> bool {
        self.patient(now) && !row.key.is_empty()
    }

    // ---- block services ----

    fn register_block_services(
        &mut self,
        view: &dyn Table,
        op: &pb::RegisterBlockServices,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        validate::block_services(&op.host, &op.address, &op.failure_domain, &op.block_services)?;
        let stores_usage = usage::is_stored(view)?;
        let stores_devices = drives::are_stored(view)?;
        let stores_evidence = targets::are_stored(view)?;
        let mut went_back = Vec::new();
        let mut is_restarted = false;
        let mut changed = Vec::new();
        let mut heard = Vec::new();
        let mut new = 0;
        let mut refused: Option<pb::Error> = None;
        for report in &op.block_services {
            validate::write_error(report)?;
            let id = BlockServiceId(report.id);
            let known = schema::block_service(view, id)?;
            if is_forgotten(known.as_ref(), report) {
                continue;
            }
            let is_bucket = is_bucket(report.storage_class, &report.path);
            let admitted = match &known {
                None => self.check_not_replaced(op, report, now).and_then(|()| buckets::admit(view, report)),
                Some(row) if is_bucket => machine::same_disk(id, row, report)
                    .map_err(RequestAbort::from)
                    .and_then(|()| self.one_bucket(view, row, &op.address, report, now)),
                Some(row) => machine::same_disk(id, row, report)
                    .and_then(|()| self.one_disk(id, row, op, report, now))
                    .map_err(RequestAbort::from),
            };
            match admitted {
                Err(RequestAbort::Refused(error)) => {
                    refused.get_or_insert(error).block_services.push(id.0);
                    continue;
                }
                admitted => admitted?,
            }
            if is_bucket && !self.speaks_for_bucket(&op.address, report, now) {
                continue;
            }
            let before = self.services.get(&id);
            new += usize::from(before.is_none());
            let report = usage::completed(report, before.map(|before| &before.report), known.as_ref());
            let mut health = ServiceHealth::of(op, &report, before, now);
            let row = machine::row_of(&op.address, &op.failure_domain, &report);
            is_restarted |= known.as_ref().is_some_and(|known| known.first_boot != op.boot);
            let counters =
                [known.as_ref().and_then(|known| known.counter), before.and_then(|before| before.counter)];
            if stores_evidence
                && counters.into_iter().any(|before| evidence::went_back(before, report.counter))
            {
                went_back.push(id.0);
            }
            let ago = now.since(health.logged_at);
            let has_news = |known: pb::BlockServiceRow| {
                worth_logging(&known, &row)
                    || went_back.contains(&id.0)
                    || stores_evidence
                        && evidence::is_worth_logging(&known, &report, ago, self.services.len())
                    || machine::brings_key(&known, &report)
                    || stores_devices && ![0, known.device].contains(&report.device)
                    || stores_usage && usage::worth_logging(&known, &op.host, &report, ago)
            };
            if known.is_none_or(has_news) {
                health.logged_at = now;
                changed.push(report);
            }
            heard.push((id, health));
        }
        if let Some(error) = refused {
            return Err(error.into());
        }
        if self.services.len() + new > BLOCK_SERVICES_MAX {
            return Err(RegistryError::Malformed
                .with("the cluster has no room for more block services")
                .into());
        }
        self.services.extend(heard);
        if changed.is_empty() {
            return Ok(registered());
        }
        let address = op.address.clone();
        let failure_domain = op.failure_domain.clone();
        let put = pb::PutBlockServices {
            address,
            failure_domain,
            block_services: changed,
            host: op.host.clone(),
            boot: op.boot,
            is_restarted,
            went_back,
        };
        Ok(log(Command::PutBlockServices(put)))
    }

    /// RG-3: a working disk is served by exactly one process, and its copies by none. A disk that its host
    /// reports as lost may have moved to another host.
    fn one_disk(
        &mut self,
        id: BlockServiceId,
        row: &pb::BlockServiceRow,
        op: &pb::RegisterBlockServices,
        report: &pb::BlockServiceReport,
        now: Time,
    ) -> Result<(), pb::Error> {
        if op.boot == 0 {
            return Ok(());
        }
        let taken = match self.services.get(&id) {
            // The disk has not reported since the registry started, and it may be too early to draw
            // conclusions.
            None => {
                let may_run = row.address != op.address && self.awaits_disk(row, now);
                may_run.then_some((&row.address, Time::ZERO, false))
            }
            Some(heard) => {
                let alive = Self::fresh(heard.last_seen, now);
                // This process was succeeded by another one, but is still reporting.
                let followed = heard.former_boot == Some(op.boot) && heard.boot != op.boot;
                let elsewhere = heard.address != op.address && heard.boot != op.boot;
                let well = heard.report.problem.is_empty() || !report.problem.is_empty();
                let taken = alive && (followed || elsewhere && well);
                taken.then_some((&heard.address, heard.last_seen, followed))
            }
        };
        let Some((at, last_seen, copy)) = taken else {
            self.claims.settle((id.0, op.boot));
            return Ok(());
        };
        let text = format!(
            "block service {id} was seen at {at} ({}), and asks from {} ({})",
            row.path, op.address, report.path
        );
        let taken = CurrentHolder { last_seen, copy, text, fault: "two copies of one disk?" };
        Err(self.claims.refuse((id.0, op.boot), &taken, now))
    }

    fn report_blocks(
        &mut self,
        view: &dyn Table,
        op: &pb::ReportBlocks,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        validate::reported_blocks(op)?;
        let mut known = BTreeSet::new();
        for block in &op.blocks {
            let id = BlockServiceId(block.block_service);
            if known.insert(id) && schema::block_service(view, id)?.is_none() {
                return Err(RegistryError::NotFound.with(id).into());
            }
        }
        if targets::are_stored(view)? {
            let news = damage::news(view, op)?;
            return Ok(if news.blocks.is_empty() { registered() } else { log(Command::RecordDamage(news)) });
        }
        for block in &op.blocks {
            let reported = Reported { file: block.file, kind: block.kind(), at: now };
            let reports = self.reports.entry(BlockServiceId(block.block_service)).or_default();
            if reports.blocks.contains_key(&block.block) {
                reports.blocks.insert(block.block, reported);
            } else if reports.blocks.len() < REPORTED_PER_SERVICE_MAX && self.remembered < REPORTED_MAX {
                reports.blocks.insert(block.block, reported);
                self.remembered += 1;
            } else {
                reports.more = reports.more.saturating_add(1);
            }
        }
        Ok(registered())
    }

    /// Returns the blocks of a bad-block report that replace no existing report and fit within a quarter of
    /// the limits on remembered bad blocks (RG-37).
    pub(crate) fn spare_reports(
        &self,
        view: &dyn Table,
        op: &pb::ReportBlocks,
    ) -> Result<pb::ReportBlocks, TableError> {
        let recorded = damage::counts(view)?;
        let in_all = self.remembered + recorded.values().sum::<usize>();
        let mut blocks = Vec::new();
        for block in &op.blocks {
            let disk = BlockServiceId(block.block_service);
            let known = self.reports.get(&disk).map(|reports| &reports.blocks);
            let on_disk = known.map_or(0, BTreeMap::len) + recorded.get(&disk).copied().unwrap_or(0);
            if known.is_none_or(|known| !known.contains_key(&block.block))
                && on_disk + blocks.len() < REPORTED_PER_SERVICE_MAX / 4
                && in_all + blocks.len() < REPORTED_MAX / 4
            {
                blocks.push(*block);
            }
        }
        Ok(pb::ReportBlocks { blocks })
    }

    /// Forgets all heartbeat state about a block service.
    pub(crate) fn forget_service(&mut self, service: BlockServiceId) {
        self.services.remove(&service);
        self.bucket_hosts.forget(service);
        let reports = self.reports.remove(&service);
        self.remembered -= reports.map_or(0, |reports| reports.blocks.len());
    }

    /// Returns the reported bad blocks of a block service, by block id.
    pub fn reported(&self, service: BlockServiceId) -> impl Iterator<Item = (u64, Reported)> {
        self.reports.get(&service).into_iter().flat_map(BadBlockReports::blocks)
    }

    /// Forgets a report, because the block was repaired or was not bad.
    pub(crate) fn forget_report(&mut self, service: BlockServiceId, block: u64) {
        let Some(reports) = self.reports.get_mut(&service) else { return };
        if reports.blocks.remove(&block).is_some() {
            self.remembered -= 1;
        }
        // Blocks that were only counted will be reported again by readers.
        if reports.blocks.is_empty() {
            self.reports.remove(&service);
        }
    }
}

impl ServiceHealth {
    fn of(
        op: &pb::RegisterBlockServices,
        report: &pb::BlockServiceReport,
        before: Option<&ServiceHealth>,
        now: Time,
    ) -> ServiceHealth {
        ServiceHealth {
            last_seen: now,
            logged_at: before.map_or(now, |before| before.logged_at),
            address: op.address.clone(),
            host: op.host.clone(),
            boot: op.boot,
            former_boot: before.and_then(|before| {
                if before.boot == op.boot { before.former_boot } else { Some(before.boot) }
            }),
            report: pb::BlockServiceReport { key: bytes::Bytes::new(), ..report.clone() },
            level: op.level,
            counter: evidence::latest(before.and_then(|before| before.counter), report.counter),
        }
    }
}

/// RG-7: a heartbeat that contains nothing new is not logged.
fn worth_logging(known: &pb::BlockServiceRow, row: &pb::BlockServiceRow) -> bool {
    let moved = known.address != row.address
        || known.storage_class != row.storage_class
        || known.failure_domain != row.failure_domain
        || known.path != row.path;
    // A lost disk reports no capacity.
    let capacity = row.capacity_bytes != 0
        && known.capacity_bytes.abs_diff(row.capacity_bytes) > known.capacity_bytes / CAPACITY_PARTS;
    moved || capacity
}

pub(crate) fn registered() -> Step {
    Step::Answer(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn log(command: Command) -> Step {
    Step::Log(pb::RegistryCommand { command: Some(command), ..Default::default() })
}

#[cfg(test)]
#[path = "health_tests/mod.rs"]
pub(crate) mod tests;
