//! Validates input against limits, lengths and id rules (RG-6). The same rules apply to a heartbeat before it
//! is logged, and to a command when it is applied.

use std::collections::BTreeSet;

use eggs_proto::limits::{
    BLOCK_SERVICES_MAX, BLOCKS_PER_SPAN_MAX, CLASS_INLINE, FAILURE_DOMAIN_BYTES_MAX, GRANT_PATH_BYTES_MAX,
    MEMBERS_MAX, MOUNT_TEXT_BYTES_MAX, PATH_BYTES_MAX, SHARDS, SLOW_TRANSACTIONS_MAX,
    TRANSACTION_STEP_BYTES_MAX, UNFINISHED_MAX,
};
use eggs_proto::{GroupId, InodeId, RegistryError, ServiceError, flags, names, pb};

use crate::schema::{kind_name, kind_of};

/// Maximum size of the janitor's advice on free space, which names a few short paths.
const SPACE_ADVICE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a `host:port` address.
pub const ADDRESS_BYTES_MAX: usize = 256;
/// Maximum number of disks on one host.
pub const BLOCK_SERVICES_PER_HOST_MAX: usize = 1024;
/// Maximum length of a host's description of a lost disk.
pub const PROBLEM_BYTES_MAX: usize = 1024;
/// Maximum number of blocks in one report.
pub const REPORT_BLOCKS_MAX: usize = 4096;
/// Maximum number of block services in one request that sets their flags or forgets them.
pub const SET_FLAGS_MAX: usize = 4096;
/// Maximum number of tasks in one janitor heartbeat. The janitor leaves out the least urgent ones.
pub const TASKS_MAX: usize = 256;
pub const TASK_STATE_BYTES_MAX: usize = 512;
/// Maximum number of directories with policies from an earlier version that a janitor reports.
pub const OLD_POLICIES_MAX: usize = 64;
/// Maximum number of backup locations that a janitor reports.
const BACKUP_PLACES_MAX: usize = 16;
/// Maximum length of a snapshot's name and of its creator's name.
pub const PIN_TEXT_BYTES_MAX: usize = 255;
/// Maximum number of unfinished jobs.
pub const JOBS_MAX: usize = 256;
/// Number of finished jobs that are kept for display.
pub const JOBS_DONE_KEPT: usize = 16;
pub const CURSOR_BYTES_MAX: usize = 16 << 10;
/// Maximum number of stores that a cluster remembers.
pub const STORES_MAX: usize = 4096;
/// Number of groups: the shards, the coordinator and the registry.
pub const GROUPS_MAX: usize = SHARDS as usize + 2;
/// Maximum length of a host's name, which is also the failure domain of its disks.
pub const HOST_BYTES_MAX: usize = FAILURE_DOMAIN_BYTES_MAX;
const KEY_BYTES: usize = 32;
/// Maximum accepted length of a presented login secret or invitation number.
pub const SHOWN_SECRET_BYTES_MAX: usize = 64;
/// Length of a BLAKE3 hash.
pub const HASH_BYTES: usize = 32;

type Check = Result<(), pb::Error>;

fn malformed(what: impl std::fmt::Display) -> pb::Error {
    RegistryError::Malformed.with(what)
}

fn at_most(max: usize, what: &str, count: usize) -> Check {
    if count > max { Err(malformed(format_args!("more than {max} {what}"))) } else { Ok(()) }
}

pub(crate) fn text(what: &str, text: &str, max: usize) -> Check {
    if text.len() > max {
        return Err(malformed(format_args!("{what} has {} bytes, more than {max}", text.len())));
    }
    if text.chars().any(char::is_control) {
        return Err(malformed(format_args!("{what} has control characters")));
    }
    Ok(())
}

pub fn address(address: &str) -> Check {
    text("address", address, ADDRESS_BYTES_MAX)?;
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
    match port.map(str::parse::<u16>) {
        Some(Ok(port)) if port != 0 => Ok(()),
        _ => Err(malformed(format_args!("address '{address}' is not host:port"))),
    }
}

pub fn failure_domain(domain: &str) -> Check {
    text("failure domain", domain, FAILURE_DOMAIN_BYTES_MAX)
}

/// Validates a disk's report. `host_domain` is used if the disk names no failure domain.
pub fn block_service(report: &pb::BlockServiceReport, host_domain: &str) -> Check {
    if report.id == 0 {
        return Err(malformed("block service 0"));
    }
    if report.key.len() != KEY_BYTES || report.key.iter().all(|&byte| byte == 0) {
        return Err(malformed(format_args!("the key of block service {:#018x}", report.id)));
    }
    if report.storage_class <= u32::from(CLASS_INLINE) || report.storage_class > u32::from(u8::MAX) {
        return Err(malformed(format_args!("storage class {}", report.storage_class)));
    }
    failure_domain(&report.failure_domain)?;
    if report.failure_domain.is_empty() && host_domain.is_empty() {
        return Err(malformed(format_args!("block service {:#018x} has no failure domain", report.id)));
    }
    text("path", &report.path, PATH_BYTES_MAX)?;
    if report.problem.len() > PROBLEM_BYTES_MAX {
        return Err(malformed("problem is too long"));
    }
    if report.available_bytes > report.capacity_bytes {
        return Err(malformed("more space is available than there is"));
    }
    Ok(())
}

pub fn block_services(
    host: &str,
    address: &str,
    host_domain: &str,
    reports: &[pb::BlockServiceReport],
) -> Check {
    // Older daemons do not report their host.
    if !host.is_empty() {
        self::host(host)?;
    }
    self::address(address)?;
    failure_domain(host_domain)?;
    if reports.len() > BLOCK_SERVICES_PER_HOST_MAX {
        return Err(malformed(format_args!("{} block services on one host", reports.len())));
    }
    let mut ids = BTreeSet::new();
    for report in reports {
        block_service(report, host_domain)?;
        if !ids.insert(report.id) {
            return Err(malformed(format_args!("block service {:#018x} is there twice", report.id)));
        }
    }
    Ok(())
}

pub fn host(host: &str) -> Check {
    text("host name", host, HOST_BYTES_MAX)?;
    if host.is_empty() || host.contains(|c: char| c.is_whitespace() || c == ',') {
        return Err(malformed(format_args!("'{host}' is not a valid host name")));
    }
    Ok(())
}

pub fn store(id: u64, kind: i32, host: &str, address: &str) -> Check {
    if id == 0 {
        return Err(malformed("store 0"));
    }
    if pb::StoreKind::try_from(kind).unwrap_or_default() == pb::StoreKind::StoreUnspecified {
        return Err(malformed(format_args!("kind of store {kind}")));
    }
    self::host(host)?;
    self::address(address)
}

/// Converts `group` to a `GroupId`, if such a group exists.
pub fn group(group: u32) -> Result<GroupId, pb::Error> {
    let id = u16::try_from(group).ok().map(GroupId).filter(|&id| kind_of(id).is_some());
    id.ok_or_else(|| malformed(format_args!("group {group}")))
}

/// Checks voters and learners: at least one, not too many, each named once.
pub fn members(voters: &[u64], learners: &[u64]) -> Check {
    if voters.is_empty() {
        return Err(malformed("a group without voters"));
    }
    at_most(MEMBERS_MAX, "replicas of one group", voters.len() + learners.len())?;
    let mut seen = BTreeSet::new();
    for &id in voters.iter().chain(learners) {
        if id == 0 || !seen.insert(id) {
            return Err(malformed(format_args!("store {id:#018x} is invalid, or is there twice")));
        }
    }
    Ok(())
}

pub fn register_store(op: &pb::RegisterStore) -> Check {
    store(op.id, op.kind, &op.host, &op.address)?;
    if op.problem.len() > PROBLEM_BYTES_MAX {
        return Err(malformed("problem is too long"));
    }
    if op.unheard.len() > STORES_MAX {
        return Err(malformed("more unheard stores than there can be"));
    }
    if op.led.len() > GROUPS_MAX {
        return Err(malformed("more groups than there are"));
    }
    if op.slow_transactions.len() > SLOW_TRANSACTIONS_MAX {
        return Err(malformed("too many slow transactions"));
    }
    let long = |info: &pb::TransactionInfo| info.step.len().max(info.kind.len()) > TRANSACTION_STEP_BYTES_MAX;
    if op.slow_transactions.iter().any(long) {
        return Err(malformed("a slow transaction with too long a step"));
    }
    let mut seen = BTreeSet::new();
    for led in &op.led {
        let id = group(led.group)?;
        if kind_of(id) != Some(op.kind()) {
            return Err(malformed(format_args!("a {} store that leads {id}", kind_name(op.kind()))));
        }
        if !seen.insert(id) {
            return Err(malformed(format_args!("{id} is there twice")));
        }
        members(&led.voters, &led.learners)?;
        led.spans.iter().try_for_each(span_counts)?;
        at_most(MEMBERS_MAX, "replicas of one group", led.progress.len())?;
    }
    Ok(())
}

fn span_counts(counts: &pb::SpanCounts) -> Check {
    let fits = |shared: &[u32]| {
        shared.iter().all(|&blocks| blocks > 1)
            && shared.is_sorted_by(|a, b| a >= b)
            && shared.iter().copied().fold(0, u32::saturating_add) <= BLOCKS_PER_SPAN_MAX
    };
    let is_valid = |shape: &pb::Shape| {
        shape.data.saturating_add(shape.parity) <= BLOCKS_PER_SPAN_MAX
            && fits(&shape.in_domains)
            && fits(&shape.on_drives)
            && fits(&shape.on_disks)
    };
    if counts.shapes.iter().all(|count| count.shape.as_ref().is_some_and(is_valid)) {
        Ok(())
    } else {
        Err(malformed("a shape that no span can have"))
    }
}

pub(crate) fn disk_count(ids: &[u64]) -> Check {
    if ids.is_empty() || ids.len() > SET_FLAGS_MAX {
        return Err(malformed("how many block services"));
    }
    Ok(())
}

pub fn set_flags(op: &pb::SetFlags) -> Check {
    disk_count(&op.block_services)?;
    if (op.set | op.clear) & !flags::SETTABLE != 0 {
        return Err(malformed("only NO_READ, NO_WRITE and DECOMMISSIONED can be set or cleared"));
    }
    if op.set & op.clear != 0 {
        return Err(malformed("a flag cannot be both set and cleared"));
    }
    Ok(())
}

pub fn forget_block_services(op: &pb::ForgetBlockServices) -> Check {
    disk_count(&op.block_services)
}

pub fn register_janitor(op: &pb::RegisterJanitor) -> Check {
    if op.boot == 0 {
        return Err(malformed("a janitor without a number of its start"));
    }
    host(&op.host)?;
    address(&op.address)?;
    at_most(BLOCK_SERVICES_MAX, "disks that are down", op.outlooks.len())?;
    at_most(TASKS_MAX, "tasks", op.tasks.len())?;
    for task in &op.tasks {
        if task.kind() == pb::JanitorTaskKind::JanitorTaskUnspecified {
            return Err(malformed(format_args!("kind of task {}", task.kind)));
        }
        text("state of a task", &task.state, TASK_STATE_BYTES_MAX)?;
        at_most(OLD_POLICIES_MAX, "directories", task.old_policies.len())?;
    }
    if let Some(lost) = &op.lost_directories {
        lost.of_grants
            .iter()
            .chain(&lost.of_access_keys)
            .chain(&lost.of_followers)
            .try_for_each(counted_paths)?;
    }
    if let Some(limits) = &op.limits {
        [&limits.nearly_full, &limits.without_parity].into_iter().flatten().try_for_each(counted_paths)?;
        if let Some(pb::SpaceAdvice { cause, advice, command }) = &limits.space_advice {
            at_most(SPACE_ADVICE_BYTES_MAX, "bytes of advice", cause.len() + advice.len() + command.len())?;
        }
    }
    if let Some(backups) = &op.backups {
        at_most(BACKUP_PLACES_MAX, "places of backups", backups.places.len())?;
        at_most(SHARDS.into(), "horizons", backups.disk_horizons.len().max(backups.bucket_horizons.len()))?;
    }
    if let Some(upkeep) = &op.upkeep {
        at_most(JOBS_MAX, "parts of jobs", upkeep.parts.len())?;
        at_most(SHARDS.into(), "shards with marks", upkeep.marked_shards.len())?;
    }
    job_progress(&op.jobs)
}

pub(crate) fn counted_paths(counted: &pb::CountedPaths) -> Check {
    at_most(pb::CountedPaths::PATHS_MAX, "paths", counted.paths.len())?;
    counted.paths.iter().try_for_each(|path| text("path", path, MOUNT_TEXT_BYTES_MAX))
}

pub fn job_progress(jobs: &[pb::JobProgress]) -> Check {
    at_most(JOBS_MAX, "jobs", jobs.len())?;
    let mut ids = BTreeSet::new();
    for job in jobs {
        if job.id == 0 || !ids.insert(job.id) || job.cursor.len() > CURSOR_BYTES_MAX {
            return Err(malformed(format_args!("progress of job {}", job.id)));
        }
    }
    Ok(())
}

pub fn put_job(op: &pb::PutJob) -> Check {
    if op.id != 0 {
        return if op.cancel { Ok(()) } else { Err(malformed("a job has its id from the registry")) };
    }
    let kind = op.kind();
    let has_jobs =
        matches!(kind, pb::JanitorTaskKind::JanitorTaskRestripe | pb::JanitorTaskKind::JanitorTaskCollect);
    if op.cancel || !has_jobs {
        return Err(malformed("a job can be to restripe or to collect"));
    }
    if !InodeId(op.directory).is_directory() {
        return Err(malformed(format_args!("{} is not a directory", InodeId(op.directory))));
    }
    // Paths may contain any bytes, but this path is only for display, and the caller has converted it to
    // text.
    text("path", &op.path, PATH_BYTES_MAX)
}

pub fn put_pin(op: &pb::PutPin) -> Check {
    let pin = op.pin.as_ref().ok_or_else(|| malformed("no snapshot"))?;
    if pin.name.is_empty() || pin.name.contains('/') {
        return Err(malformed(format_args!("'{}' cannot be the name of a snapshot", pin.name)));
    }
    if !InodeId(pin.directory).is_directory() {
        return Err(malformed(format_args!("{} is not a directory", InodeId(pin.directory))));
    }
    // An export's snapshot cannot be locked, because removing the export also removes its snapshots.
    if pin.is_locked() && pin.is_of_export() {
        return Err(malformed("the snapshot of an export cannot be locked"));
    }
    text("name of a snapshot", &pin.name, PIN_TEXT_BYTES_MAX)?;
    text("maker of a snapshot", &pin.made_by, PIN_TEXT_BYTES_MAX)?;
    text("path", &pin.path, PATH_BYTES_MAX)
}

pub fn register_mount(op: &pb::RegisterMount) -> Result<&pb::Mount, pb::Error> {
    let mount = op.mount.as_ref().ok_or_else(|| malformed("no mount"))?;
    if mount.started_at == 0 {
        return Err(malformed("a mount without the time of its start"));
    }
    host(&mount.host)?;
    if mount.mountpoint.is_empty() {
        return Err(malformed("a mount without a place"));
    }
    for (what, said) in [
        ("mountpoint", &mount.mountpoint),
        ("source of a mount", &mount.source),
        ("version of a mount", &mount.version),
        ("error of a mount", &mount.last_error),
    ] {
        text(what, said, MOUNT_TEXT_BYTES_MAX)?;
    }
    at_most(UNFINISHED_MAX, "paths of unfinished files", mount.unfinished.len())?;
    for path in &mount.unfinished {
        text("path of an unfinished file", path, MOUNT_TEXT_BYTES_MAX)?;
    }
    Ok(mount)
}

pub fn user_name(name: &str) -> Check {
    if !names::user_name(name) {
        let what = "the name of a user has 1 to 64 letters, digits, dots, underscores, hyphens and @";
        return Err(malformed(what));
    }
    Ok(())
}

pub fn add_user(op: &pb::AddUser) -> Check {
    user(&op.name, op.role())?;
    hash("the secret of a login", &op.secret_hash)
}

pub(crate) fn renew_user(op: &pb::RenewUser) -> Check {
    user_name(&op.name)?;
    hash("the secret of a login", &op.secret_hash)
}

pub fn user(name: &str, role: pb::UserRole) -> Check {
    user_name(name)?;
    if role == pb::UserRole::Unspecified {
        return Err(malformed("a user is a reader, a writer, an admin or a gateway, or has the role none"));
    }
    Ok(())
}

pub fn set_grant(op: &pb::SetGrant) -> Check {
    user_name(op.user.strip_prefix(names::GROUP_PREFIX).unwrap_or(&op.user))?;
    if matches!(op.role(), pb::UserRole::Unspecified | pb::UserRole::Gateway) {
        return Err(malformed("a grant makes a user a reader, a writer or an admin"));
    }
    named_directory(op.directory, &op.path)
}

pub fn access_key(op: &pb::AddAccessKey) -> Result<&pb::AccessKey, pb::Error> {
    // Only a key with a chosen secret may have a chosen id, because a derived secret depends on the id.
    let has_valid_id = |key: &&pb::AccessKey| {
        names::access_key_id(&key.id)
            || (!key.chosen_secret.is_empty() && names::chosen_access_key_id(&key.id))
    };
    let key = op.key.as_ref().filter(has_valid_id);
    let key = key.ok_or_else(|| malformed("the id of an access key is EG and 18 digits of base32"))?;
    user_name(&key.user)?;
    named_directory(key.root, &key.root_path)?;
    Ok(key)
}

fn named_directory(directory: u64, path: &[u8]) -> Check {
    if !InodeId(directory).is_directory() || path.len() > GRANT_PATH_BYTES_MAX {
        return Err(malformed(format_args!(
            "no directory, or a path of more than {GRANT_PATH_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

pub fn invite(op: &pb::Invite) -> Check {
    hash("the number of an invitation", &op.number_hash)
}

fn hash(what: &str, hash: &[u8]) -> Check {
    if hash.len() != HASH_BYTES {
        return Err(malformed(format_args!("{what} has a hash of {} bytes, not {HASH_BYTES}", hash.len())));
    }
    Ok(())
}

pub fn reported_blocks(op: &pb::ReportBlocks) -> Check {
    if op.blocks.len() > REPORT_BLOCKS_MAX {
        return Err(malformed("too many blocks in one report"));
    }
    for block in &op.blocks {
        let kind = block.kind();
        if block.block_service == 0 || block.block == 0 || kind == pb::BadBlockKind::BadBlockUnspecified {
            return Err(malformed("a report of no block"));
        }
    }
    Ok(())
}

/// Validates the text of a disk's write error. Only the leader checks it, because replicas of earlier
/// releases ignore the text.
pub(crate) fn write_error(report: &pb::BlockServiceReport) -> Check {
    text("error of a write", &report.write_error, TASK_STATE_BYTES_MAX)
}
