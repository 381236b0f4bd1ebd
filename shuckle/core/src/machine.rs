//! The replicated state of the cluster: its id, its disks, its stores, the members of groups, flags.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use eggs_machine::{ByRef, Machine, Outcome, Table, TableError, Tx};
use eggs_proto::limits::{BLOCK_SERVICES_MAX, LEVEL_0_5_0, LEVEL_0_6_0, PROTOCOL_VERSION, REPLICAS};
use eggs_proto::{
    BlockServiceId, ClusterId, Date, GroupId, Message, RegistryError, ServiceError, StoreId, Time, address,
    flags, pb,
};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::history::{self, audit, events};
use crate::repairs::count;
use crate::{
    access, access_keys, accounts, backups, damage, disk_flags, disk_scrubs, doubts, drives, evidence,
    exports, forgetting, grants, handovers, invitations, janitor, numbers, pins, replicas, schema, targets,
    usage, user_groups, users, validate, ways,
};

/// The registry's replicated state machine. Its reply is an encoded [`pb::RegistryReply`] without a
/// header: `hello` to a `FoundCluster`, `registered` to the others, or an error.
#[derive(Debug, Clone, Copy, Default)]
pub struct RegistryMachine;

/// Why a request is not logged, or a command is not applied.
#[derive(Debug)]
pub(crate) enum RequestAbort {
    Refused(pb::Error),
    Failed(TableError),
}

impl RequestAbort {
    /// Converts a refusal into a reply. A table failure is returned as an error instead.
    pub(crate) fn reply(self) -> Result<Reply, TableError> {
        match self {
            RequestAbort::Refused(error) => Ok(Reply::Error(error)),
            RequestAbort::Failed(error) => Err(error),
        }
    }
}

impl From<TableError> for RequestAbort {
    fn from(error: TableError) -> Self {
        RequestAbort::Failed(error)
    }
}

impl From<pb::Error> for RequestAbort {
    fn from(error: pb::Error) -> Self {
        RequestAbort::Refused(error)
    }
}

impl Machine for RegistryMachine {
    type Effect = Infallible;

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<Infallible>, TableError> {
        tx.with_dyn(|tx| apply_command(tx, time, command))
    }
}

fn apply_command(tx: &mut Tx<'_>, time: Time, command: &[u8]) -> Result<Outcome<Infallible>, TableError> {
    let pb::RegistryCommand { command, audit, date } =
        pb::RegistryCommand::decode_slice(command).unwrap_or_default();
    let date = if date == 0 { Date::uncorrected(time) } else { Date(date) };
    let result = match command {
        Some(Command::Found(op)) => found(tx, time, &op),
        Some(Command::PutBlockServices(op)) => put_block_services(tx, time, &op),
        Some(Command::SetFlags(op)) => disk_flags::apply(tx, time, &op),
        Some(Command::PutStore(op)) => put_store(tx, time, &op),
        Some(Command::PutGroups(op)) => put_groups(tx, &op),
        Some(Command::DrainHost(op)) => drain_host(tx, &op),
        Some(Command::PutJob(op)) => put_job(tx, time, &op),
        Some(Command::PutJobProgress(op)) => put_job_progress(tx, &op),
        Some(Command::ForgetBlockServices(op)) => forget_block_services(tx, &op),
        Some(Command::RaiseLevel(op)) => raise_level(tx, time, op),
        Some(Command::PutPin(op)) => pins::put(tx, time, date, op),
        Some(Command::DeletePin(op)) => pins::delete(tx, date, &op),
        Some(Command::RaisePurgeFence(until)) => pins::raise_fence(tx, until),
        Some(Command::RaiseObjectsLockedUntil(until)) => crate::locked::raise_for_objects(tx, until),
        Some(Command::SearchLocks(op)) => crate::locked::note_search(tx, op),
        Some(Command::NoteQuotas(_)) => crate::credit::note_quotas(tx),
        Some(Command::PauseCollection(op)) => pause_collection(tx, op),
        Some(Command::AddUser(op)) => users::add(tx, time, &op),
        Some(Command::RemoveUser(op)) => users::remove(tx, &op),
        Some(Command::SetRole(op)) => users::set_role(tx, &op),
        Some(Command::SetGrant(op)) => grants::set(tx, time, &op),
        Some(Command::FinishArea(op)) => grants::finish(tx, op),
        Some(Command::ChangeHandover(op)) => handovers::change(tx, time, op),
        Some(Command::AddAccessKey(op)) => access_keys::add(tx, time, &op),
        Some(Command::RemoveAccessKey(op)) => access_keys::remove(tx, &op),
        Some(Command::Invite(op)) => invitations::invite(tx, time, &op),
        Some(Command::Join(op)) => invitations::join(tx, time, &op),
        Some(Command::Close(_)) => access::close(tx),
        Some(Command::RaiseEpoch(op)) => access::raise_epoch(tx, op),
        Some(Command::ChangeExport(op)) => exports::change(tx, time, op),
        Some(Command::ChangeBackups(op)) => backups::settings::change(tx, time, op),
        Some(Command::RenewUser(op)) => users::renew(tx, date, &op),
        Some(Command::RaiseReplicas(op)) => replicas::raise(tx, op),
        Some(Command::SetLosses(op)) => drives::set_losses(tx, op),
        Some(Command::ScrubDisks(op)) => disk_scrubs::apply(tx, time, &op),
        Some(Command::RecordDamage(op)) => damage::record(tx, time, &op),
        Some(Command::UpdateDamage(op)) => damage::update(tx, time, &op),
        Some(Command::ConfirmClock(date)) => {
            doubts::follow_clock(tx, time, pb::FollowClock { date, unconfirmed_ns: 0 })
        }
        Some(Command::FollowClock(op)) => doubts::follow_clock(tx, time, op),
        Some(Command::NoteBirthmarks(op)) => doubts::record_fingerprints(tx, op.marks),
        Some(Command::NoteReign(is_new)) => doubts::record_leader_epoch(tx, time, is_new),
        Some(Command::SkipNumbers(op)) => {
            numbers::skip(tx, op).and_then(|reply| doubts::note_loss(tx, time).map(|_| reply))
        }
        Some(Command::RecordHistory(op)) => history::record(tx, op),
        Some(Command::SetUser(op)) => accounts::set(tx, date, &op),
        Some(Command::ExpireUsers(_)) => accounts::expire(tx, date),
        Some(Command::ChangeUserGroup(op)) => user_groups::change(tx, &op),
        Some(Command::SetWays(op)) => ways::set(tx, op),

        Some(Command::AddShareLink(op)) => crate::share_links::add(tx, time, date, op),
        Some(Command::RemoveShareLink(op)) => crate::share_links::remove(tx, &op),
        Some(Command::NoteChange(_)) => Ok(Reply::Registered(pb::Registered::default())),
        None => Err(RegistryError::Malformed.with("command").into()),
    };
    if let Some(entry) = audit.filter(|_| result.is_ok()) {
        audit::store(tx, time, entry)?;
    }
    let reply = pb::RegistryReply { header: None, result: Some(result.or_else(RequestAbort::reply)?) };
    Ok(Outcome { reply: reply.encode_to_vec().into(), effects: Vec::new() })
}

/// RG-1: the first cluster id is permanent, and later commands get it as their reply.
fn found(tx: &mut Tx<'_>, time: Time, op: &pb::FoundCluster) -> Result<Reply, RequestAbort> {
    if let Some(hello) = hello(tx)? {
        return Ok(Reply::Hello(hello));
    }
    if ClusterId::from_bytes(&op.cluster_id).is_none() {
        return Err(RegistryError::Malformed.with("a cluster id is 16 bytes, not all zero").into());
    }
    if !REPLICAS.contains(&op.replicas) {
        let what = format_args!("{} replicas: there can be 1, 3 or 5", op.replicas);
        return Err(RegistryError::Malformed.with(what).into());
    }
    let row = pb::RegistryMetaRow {
        cluster_id: op.cluster_id.clone(),
        created_at: time.0,
        replicas: op.replicas,
        next_job: 0,
        level: op.level,
        keep_ns: op.keep_ns,
        grace_ns: op.grace_ns,
        collection_paused: false,
        closed: op.closed,
        epoch: 0,
        removed: Vec::new(),
        users_added: 0,
        areas_added: 0,
        grants: 0,
        purge_fence: 0,
        has_quotas: false,
        replicas_at_first: 0,
        next_expiry: 0,
        objects_locked_until: 0,
        locked_during_search: 0,
        losses: None,
        calendar: None,
        birthmarks: Vec::new(),
        reigns: Vec::new(),
        went_back_at: 0,
        targets: Vec::new(),
    };
    tx.put(schema::META, row.encode_to_vec())?;
    Ok(Reply::Hello(hello_of(row)))
}

/// Raises the cluster's feature level (RG-21).
fn raise_level(tx: &mut Tx<'_>, time: Time, op: pb::RaiseLevel) -> Result<Reply, RequestAbort> {
    let meta = schema::meta(tx)?.ok_or_else(founding)?;
    if op.level > meta.level {
        if (meta.level + 1..=op.level).contains(&LEVEL_0_5_0) {
            backups::settings::keep_review(tx, time)?;
        }
        let begins_targets = (meta.level + 1..=op.level).contains(&LEVEL_0_6_0);
        let row = pb::RegistryMetaRow { level: op.level, ..meta };
        tx.put(schema::META, row.encode_to_vec())?;
        if begins_targets {
            targets::migrate(tx)?;
        }
        events::happened(
            tx,
            time,
            "upgraded",
            "",
            format!("all hosts are upgraded: the cluster has level {}", op.level),
        )?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

fn pause_collection(tx: &mut Tx<'_>, op: pb::PauseCollection) -> Result<Reply, RequestAbort> {
    let meta = schema::meta(tx)?.ok_or_else(founding)?;
    let mut row = pb::RegistryMetaRow { collection_paused: op.paused, ..meta };
    if !op.paused {
        // Accept the current data directories by clearing their old fingerprints. The leader will log the
        // current ones next.
        row.birthmarks.clear();
        backups::settings::end_review(tx, row.level)?;
    }
    tx.put(schema::META, row.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn founding() -> pb::Error {
    RegistryError::Busy.with("the cluster is being created")
}

/// RG-2: stores either all of the block services or none.
fn put_block_services(tx: &mut Tx<'_>, time: Time, op: &pb::PutBlockServices) -> Result<Reply, RequestAbort> {
    validate::block_services(&op.host, &op.address, &op.failure_domain, &op.block_services)?;
    let stores_usage = usage::is_stored(tx)?;
    let stores_devices = drives::are_stored(tx)?;
    let stores_targets = targets::are_stored(tx)?;
    let mut rows = Vec::with_capacity(op.block_services.len());
    let mut new = 0;
    for report in &op.block_services {
        let id = BlockServiceId(report.id);
        let known = schema::block_service(tx, id)?;
        if let Some(known) = &known {
            same_disk(id, known, report)?;
        } else {
            new += 1;
        }
        let mut row = row_of(&op.address, &op.failure_domain, report);
        row.flags = known.as_ref().map_or(0, |known| known.flags);
        if let Some(known) = known.as_ref().filter(|known| !brings_key(known, report)) {
            row.key = known.key.clone();
        }
        row.registered_at = known.as_ref().map_or(time.0, |known| known.registered_at);
        if stores_usage {
            (row.host, row.used_bytes, row.blocks) = (op.host.clone(), report.used_bytes, report.blocks);
        }
        if stores_devices {
            row.device = report.device;
        }
        rows.push((report, known, row));
    }
    if new > 0 && schema::count_block_services(tx)? + new > BLOCK_SERVICES_MAX {
        return Err(RegistryError::Malformed.with("the cluster has no room for more block services").into());
    }
    drives::follow_restart(tx, op)?;
    let mut added = BTreeSet::new();
    for (report, known, mut row) in rows {
        let id = BlockServiceId(report.id);
        if row.device == 0 {
            row.device = schema::block_service(tx, id)?.map_or(0, |known| known.device);
        }
        if stores_targets {
            evidence::follow(tx, time, op, report, known.as_ref(), &mut row)?;
            if row.capacity_bytes > 0 && known.is_none_or(|known| known.capacity_bytes == 0) {
                added.insert(id.0);
            }
        }
        tx.put(schema::block_service_key(id), row.encode_to_vec())?;
    }
    if !added.is_empty() {
        targets::follow_addition(tx, &added, op.is_restarted)?;
    }
    if new > 0 {
        let host = if op.host.is_empty() { address::host(&op.address) } else { &op.host };
        let text = format!("host {host} has {}", count(new as u64, "new disk", "new disks"));
        events::happened(tx, time, "disks_added", host, text)?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Checks that a report comes from the disk that is known under its id. An id belongs to one disk forever,
/// and the key tells disks apart (RG-3).
pub(crate) fn same_disk(
    id: BlockServiceId,
    known: &pb::BlockServiceRow,
    report: &pb::BlockServiceReport,
) -> Result<(), pb::Error> {
    if known.key == report.key || known.key.is_empty() {
        return Ok(());
    }
    Err(RegistryError::Conflict.with(format_args!(
        "block service {id} at {} ({}), asked for {}",
        known.address, known.path, report.path
    )))
}

/// Returns whether this is the first report after a restore that carries the disk's key. A host that has lost
/// a disk may not know its key.
pub(crate) fn brings_key(known: &pb::BlockServiceRow, report: &pb::BlockServiceReport) -> bool {
    known.key.is_empty() && report.problem.is_empty()
}

/// Builds a row from a disk's report. The flags and the registration time do not come from reports, and are
/// left at zero.
pub(crate) fn row_of(
    address: &str,
    host_domain: &str,
    report: &pb::BlockServiceReport,
) -> pb::BlockServiceRow {
    let own = !report.failure_domain.is_empty();
    pb::BlockServiceRow {
        key: report.key.clone(),
        storage_class: report.storage_class,
        failure_domain: if own { report.failure_domain.clone() } else { host_domain.to_owned() },
        address: address.to_owned(),
        path: report.path.clone(),
        flags: 0,
        registered_at: 0,
        capacity_bytes: report.capacity_bytes,
        ..Default::default()
    }
}

/// Adds a metadata store, or changes its address. A store's kind never changes (RG-5).
fn put_store(tx: &mut Tx<'_>, time: Time, op: &pb::PutStore) -> Result<Reply, RequestAbort> {
    validate::store(op.id, op.kind, &op.host, &op.address)?;
    let id = StoreId(op.id);
    let known = schema::store(tx, id)?;
    if let Some(known) = &known {
        same_kind(id, known, op.kind())?;
    }
    let others = schema::stores(tx)?;
    if known.is_none() && others.len() >= validate::STORES_MAX {
        return Err(RegistryError::Malformed.with("the cluster has no room for more stores").into());
    }
    if others.iter().all(|(_, other)| other.host != op.host) {
        events::happened(tx, time, "host_added", &op.host, format!("host {} has joined", op.host))?;
    }
    let mut on_host = others.iter().filter(|(_, other)| other.host == op.host);
    let row = pb::StoreRow {
        kind: op.kind,
        host: op.host.clone(),
        address: op.address.clone(),
        registered_at: known.map_or(time.0, |known| known.registered_at),
        // A host is drained as a whole, so a new store there takes no replicas either.
        draining: on_host.any(|(_, other)| other.draining),
    };
    tx.put(schema::store_key(id), row.encode_to_vec())?;
    forget_replaced(tx)?;
    Ok(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn same_kind(id: StoreId, known: &pb::StoreRow, kind: pb::StoreKind) -> Result<(), pb::Error> {
    if known.kind() == kind {
        return Ok(());
    }
    let was = schema::kind_name(known.kind());
    let is = schema::kind_name(kind);
    Err(conflict(format!("store {id} on host {} is a {was} store, not a {is} store", known.host)))
}

/// Forgets each store that has no replicas and was replaced by a newer store of the same kind on the same
/// host (RG-12).
fn forget_replaced(tx: &mut Tx<'_>) -> Result<(), TableError> {
    let stores = schema::stores(tx)?;
    let mut newest: BTreeMap<(i32, &str), u64> = BTreeMap::new();
    for (_, row) in &stores {
        let at = newest.entry((row.kind, &row.host)).or_default();
        *at = row.registered_at.max(*at);
    }
    let replaced =
        |row: &pb::StoreRow| newest.get(&(row.kind, &row.host)).is_some_and(|&at| row.registered_at < at);
    let mut replaced: Vec<StoreId> =
        stores.iter().filter(|(_, row)| replaced(row)).map(|&(id, _)| id).collect();
    if replaced.is_empty() {
        return Ok(());
    }
    let named = named_in_groups(tx)?;
    replaced.retain(|id| !named.contains(id));
    for id in replaced {
        tx.delete(schema::store_key(id))?;
    }
    Ok(())
}

/// Returns the stores that are current or wanted members of any group.
pub(crate) fn named_in_groups(view: &dyn Table) -> Result<BTreeSet<StoreId>, TableError> {
    let mut named = BTreeSet::new();
    for (_, row) in schema::groups(view)? {
        let wanted = row.wanted.iter().flat_map(|wanted| &wanted.voters);
        let members = row.membership.iter().flat_map(|now| now.voters.iter().chain(&now.learners));
        named.extend(wanted.chain(members).chain(&row.founding).copied().map(StoreId));
    }
    Ok(named)
}

/// RG-2: applies either all group changes or none. A membership that is older than the known one changes
/// nothing.
fn put_groups(tx: &mut Tx<'_>, op: &pb::PutGroups) -> Result<Reply, RequestAbort> {
    let mut rows = Vec::with_capacity(op.groups.len().min(validate::GROUPS_MAX));
    let mut seen = BTreeSet::new();
    for put in &op.groups {
        let group = validate::group(put.group)?;
        if !seen.insert(group) {
            return Err(RegistryError::Malformed.with(format_args!("{group} is there twice")).into());
        }
        let row = schema::group(tx, group)?.unwrap_or_default();
        rows.push((group, changed_group(tx, group, row, put)?));
    }
    for (group, row) in &rows {
        tx.put(schema::group_key(*group), row.encode_to_vec())?;
    }
    forget_replaced(tx)?;
    Ok(Reply::Registered(pb::Registered::default()))
}

fn changed_group(
    tx: &Tx<'_>,
    group: GroupId,
    mut row: pb::GroupRow,
    put: &pb::PutGroup,
) -> Result<pb::GroupRow, RequestAbort> {
    if !put.founding.is_empty() {
        if row.wanted.is_some() || row.membership.is_some() || group == GroupId::SHUCKLE {
            return Err(conflict(format!("{group} is already created")).into());
        }
        stores_of_group(tx, group, &put.founding)?;
        row.founding.clone_from(&put.founding);
    }
    if let Some(wanted) = &put.wanted {
        stores_of_group(tx, group, &wanted.voters)?;
        if wanted.preferred != 0 && !wanted.voters.contains(&wanted.preferred) {
            let what = format_args!("{group} cannot be led by a store that is not one of its voters");
            return Err(RegistryError::Malformed.with(what).into());
        }
        row.wanted = Some(wanted.clone());
    }
    if let Some(membership) = &put.membership {
        validate::members(&membership.voters, &membership.learners)?;
        if row.membership.as_ref().is_none_or(|known| known.index <= membership.index) {
            row.membership = Some(membership.clone());
        }
    }
    // Clear the founding members once the group's members have changed or are meant to change, so that no
    // store creates the group again (RG-11).
    let wanted = row.wanted.as_ref().map_or(&[][..], |wanted| &wanted.voters);
    if row.membership.as_ref().is_some_and(|now| now.index > 0) || !same_set(wanted, &row.founding) {
        row.founding.clear();
    }
    Ok(row)
}

/// RG-10: checks that `ids` are known stores of the right kind.
fn stores_of_group(tx: &Tx<'_>, group: GroupId, ids: &[u64]) -> Result<(), RequestAbort> {
    validate::members(ids, &[])?;
    for id in ids.iter().copied().map(StoreId) {
        let row = schema::store(tx, id)?;
        let row = row.ok_or_else(|| RegistryError::UnknownMember.with(format_args!("store {id}")))?;
        of_kind(group, id, &row)?;
    }
    Ok(())
}

pub(crate) fn of_kind(group: GroupId, id: StoreId, row: &pb::StoreRow) -> Result<(), pb::Error> {
    if schema::kind_of(group) == Some(row.kind()) {
        return Ok(());
    }
    let host = &row.host;
    let kind = schema::kind_name(row.kind());
    Err(RegistryError::Malformed
        .with(format_args!("store {id} on host {host} is a {kind} store, asked for {group}")))
}

/// Whether two lists without repetitions have the same stores.
pub fn same_set(a: &[u64], b: &[u64]) -> bool {
    a.len() == b.len() && a.iter().all(|id| b.contains(id))
}

fn drain_host(tx: &mut Tx<'_>, op: &pb::DrainHost) -> Result<Reply, RequestAbort> {
    let mut stores = schema::stores(tx)?;
    stores.retain(|(_, row)| row.host == op.host);
    if stores.is_empty() {
        return Err(unknown_host(&op.host).into());
    }
    for (id, mut row) in stores {
        row.draining = !op.undo;
        tx.put(schema::store_key(id), row.encode_to_vec())?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn unknown_host(host: &str) -> pb::Error {
    let host: String = host.chars().filter(|c| !c.is_control()).take(validate::HOST_BYTES_MAX).collect();
    RegistryError::UnknownMember.with(format_args!("host '{host}'"))
}

/// Builds a `Conflict` error with a custom message, because the code's default text is about disks.
pub(crate) fn conflict(message: String) -> pb::Error {
    pb::Error { message, ..RegistryError::Conflict.bare() }
}

/// Forgets either all of the given decommissioned disks or none (RG-2, RG-20).
fn forget_block_services(tx: &mut Tx<'_>, op: &pb::ForgetBlockServices) -> Result<Reply, RequestAbort> {
    validate::forget_block_services(op)?;
    for id in op.block_services.iter().copied().map(BlockServiceId) {
        let row = schema::block_service(tx, id)?.ok_or_else(|| RegistryError::NotFound.with(id))?;
        if row.flags & flags::DECOMMISSIONED == 0 {
            return Err(conflict(forgetting::still_in_use(id)).into());
        }
    }
    let before = targets::stored_hardware(tx)?;
    for id in op.block_services.iter().copied().map(BlockServiceId) {
        tx.delete(schema::block_service_key(id))?;
        damage::forget_disk(tx, id)?;
    }
    targets::follow_change(tx, before)?;
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Adds or ends a janitor job, and returns it (RG-19).
fn put_job(tx: &mut Tx<'_>, time: Time, op: &pb::PutJob) -> Result<Reply, RequestAbort> {
    validate::put_job(op)?;
    if op.id != 0 {
        let job = schema::job(tx, op.id)?.ok_or_else(|| no_job(op.id))?;
        tx.delete(schema::job_key(op.id))?;
        return Ok(Reply::Job(job));
    }
    let jobs = schema::jobs(tx)?;
    if let Some(job) = jobs.iter().find(|job| janitor::is_same(job, op)) {
        return Ok(Reply::Job(job.clone()));
    }
    let (replaced, others): (Vec<&pb::Job>, Vec<&pb::Job>) =
        jobs.iter().partition(|job| janitor::is_replaced(job, op));
    for job in replaced {
        tx.delete(schema::job_key(job.id))?;
    }
    let open = others.iter().filter(|job| !janitor::is_done(job)).count();
    if open >= validate::JOBS_MAX {
        let what = format_args!("{open} jobs are under way already: cancel some, or wait");
        return Err(RegistryError::Malformed.with(what).into());
    }
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    let id = meta.next_job.max(1);
    meta.next_job = id + 1;
    let job = pb::Job {
        id,
        kind: op.kind,
        directory: op.directory,
        path: op.path.clone(),
        asked_at: time.0,
        progress: None,
    };
    tx.put(schema::META, meta.encode_to_vec())?;
    tx.put(schema::job_key(id), job.encode_to_vec())?;
    Ok(Reply::Job(job))
}

fn no_job(id: u64) -> pb::Error {
    pb::Error { message: format!("there is no job {id}"), ..RegistryError::NotFound.bare() }
}

/// Stores the progress of janitor jobs (RG-19). The progress of jobs that were cancelled meanwhile is
/// dropped.
fn put_job_progress(tx: &mut Tx<'_>, op: &pb::PutJobProgress) -> Result<Reply, RequestAbort> {
    validate::job_progress(&op.jobs)?;
    for progress in &op.jobs {
        if let Some(job) = schema::job(tx, progress.id)?.filter(|job| !janitor::is_done(job)) {
            let job = pb::Job { progress: Some(progress.clone()), ..job };
            tx.put(schema::job_key(job.id), job.encode_to_vec())?;
        }
    }
    for id in janitor::to_forget(&schema::jobs(tx)?) {
        tx.delete(schema::job_key(id))?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Returns the identity of the cluster, or `None` before the cluster is created.
///
/// # Errors
/// If the table fails.
pub fn hello<T: Table + ?Sized>(view: &T) -> Result<Option<pb::HelloReply>, TableError> {
    let view: &dyn Table = &ByRef(view);
    Ok(schema::meta(view)?.map(hello_of))
}

fn hello_of(row: pb::RegistryMetaRow) -> pb::HelloReply {
    let access = Some(access::access_of(&row));
    let replicas = replicas::at_first(&row);
    pb::HelloReply {
        cluster_id: row.cluster_id,
        created_at: row.created_at,
        version: PROTOCOL_VERSION,
        replicas,
        store: 0,
        level: row.level,
        access,
    }
}

#[cfg(test)]
#[path = "machine_tests.rs"]
pub(crate) mod tests;
