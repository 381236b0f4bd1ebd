//! The audit log, which records who changed the cluster. An entry is part of the command that makes the
//! change, so either both are stored or neither is (RG-34). Admin operations on shards are reported
//! afterwards by the shards (ADR 0078).
//!
//! Entries are kept in several rings, each with its own numbering. The id of an entry is the sum of the
//! newest numbers of all rings.

use std::cmp::Reverse;
use std::time::Duration;

use eggs_machine::{ByRef, Table, TableError, Tx};
use eggs_proto::limits::{HISTORY_PAGE_MAX, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_HISTORY, MOUNT_TEXT_BYTES_MAX};
use eggs_proto::names::mount_text;
use eggs_proto::{BlockServiceId, RegistryError, ServiceError, Time, address, flags, pb};
use pb::registry_command::Command;

use super::ring::Ring;
use crate::health::{Step, log};
use crate::machine::RequestAbort;
use crate::{level, schema, validate};

const ENTRIES: Ring = Ring { tag: schema::AUDIT, rows_max: 10_000 };
/// Audit entries by users who are not cluster admins. They have a separate ring buffer so that they cannot
/// push out other entries.
const OF_GRANTS: Ring = Ring { tag: schema::AUDIT_OF_GRANTS, rows_max: 10_000 };
/// Audit entries about the share links of users who are not cluster admins. Any reader can create a share
/// link.
const OF_LINKS: Ring = Ring { tag: schema::AUDIT_OF_LINKS, rows_max: 10_000 };
const RINGS: [&Ring; 3] = [&ENTRIES, &OF_GRANTS, &OF_LINKS];
/// Number of recent entries searched when merging purges. Purging a tree takes one request per directory.
/// Once a user has [`PURGES_APART`] purges from the last [`PURGE_BURST`] among these entries, further purges
/// are merged into the latest one.
pub(crate) const MERGED_WITHIN: u32 = 64;
const PURGES_APART: usize = 8;
const PURGE_BURST: Duration = Duration::from_secs(60);
const OPERATION_BYTES_MAX: usize = 32;
/// Maximum number of disks named in an entry. Further disks are only counted.
const NAMED_MAX: usize = 4;

/// Attaches an audit entry to the command, if the cluster keeps an audit log. Disks and snapshots are given
/// human-readable names.
///
/// # Errors
/// If the table fails.
pub fn audited<T: Table + ?Sized>(
    view: &T,
    command: pb::RegistryCommand,
    entry: Option<pb::AuditEntry>,
) -> Result<pb::RegistryCommand, TableError> {
    let view: &dyn Table = &ByRef(view);
    let Some(entry) = entry else { return Ok(command) };
    let (_, since) = ring_of(&entry);
    if schema::meta(view)?.is_none_or(|meta| meta.level < since) {
        return Ok(command);
    }
    let object = match &command.command {
        Some(Command::SetFlags(op)) => {
            let changes = [("set", op.set), ("cleared", op.clear)].into_iter().filter(|(_, bits)| *bits != 0);
            let changes = changes.map(|(what, bits)| format!("{what} {}", flags::names(bits).join(" ")));
            format!("{} on {}", changes.collect::<Vec<_>>().join(", "), disks(view, &op.block_services)?)
        }
        Some(Command::ForgetBlockServices(op)) => disks(view, &op.block_services)?,
        Some(Command::DeletePin(op)) if !op.breaks_lock => match schema::pin(view, op.directory, &op.name)? {
            Some(pin) if !pin.path.is_empty() => format!("snapshot {} of {}", pin.name, pin.path),
            _ => entry.object,
        },
        Some(Command::RemoveAccessKey(op)) => match schema::access_key(view, &op.id)? {
            Some(key) => format!("{} of {}", key.id, key.user),
            None => entry.object,
        },
        _ => entry.object,
    };
    let user = mount_text(entry.user.as_bytes());
    let object = mount_text(object.as_bytes());
    Ok(pb::RegistryCommand { audit: Some(pb::AuditEntry { user, object, ..entry }), ..command })
}

fn disks(view: &dyn Table, ids: &[u64]) -> Result<String, TableError> {
    let mut names = Vec::new();
    for id in ids.iter().take(NAMED_MAX).copied().map(BlockServiceId) {
        let row = schema::block_service(view, id)?.unwrap_or_default();
        let host = if row.host.is_empty() { address::host(&row.address) } else { &row.host };
        names.push(format!("disk {host}:{} ({id})", row.path));
    }
    names.extend((ids.len() > NAMED_MAX).then(|| format!("{} more", ids.len() - NAMED_MAX)));
    Ok(names.join(", "))
}

/// Validates an entry that a client reports itself.
pub(crate) fn note(view: &dyn Table, op: &pb::NoteChange) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_HISTORY, "the audit log is")?;
    let is_word = op.operation.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    if !is_word || !(1..=OPERATION_BYTES_MAX).contains(&op.operation.len()) {
        let what = format_args!("an operation has 1 to {OPERATION_BYTES_MAX} lower-case letters or `_`");
        return Err(RegistryError::Malformed.with(what).into());
    }
    validate::text("object", &op.object, MOUNT_TEXT_BYTES_MAX)?;
    // The command can be empty, because everything to be stored is in its audit entry.
    Ok(log(Command::NoteChange(pb::NoteChange::default())))
}

/// Returns the ring buffer for an audit entry, and the feature level that introduced that ring.
fn ring_of(entry: &pb::AuditEntry) -> (&'static Ring, u32) {
    if !entry.is_by_grant {
        (&ENTRIES, LEVEL_HISTORY)
    } else if !entry.reported && entry.operation.ends_with("_share_link") {
        (&OF_LINKS, LEVEL_0_5_0)
    } else {
        (&OF_GRANTS, LEVEL_0_4_0)
    }
}

/// Stores the audit entry of a command that has succeeded.
pub(crate) fn store(tx: &mut Tx<'_>, time: Time, entry: pb::AuditEntry) -> Result<(), TableError> {
    let (ring, _) = ring_of(&entry);
    if let Some((number, last)) = purge_to_extend(&*tx, ring, &entry, time)? {
        let object = common_path(&last.object, &entry.object);
        let purged = last.purged.saturating_add(entry.purged);
        return ring.replace(tx, number, &pb::AuditEntry { at: time.0, object, purged, ..last });
    }
    let others = RINGS
        .iter()
        .filter(|other| other.tag != ring.tag)
        .map(|other| other.newest(&*tx))
        .sum::<Result<u64, _>>()?;
    ring.push(tx, |number| pb::AuditEntry { id: number + others, at: time.0, ..entry })
}

/// Returns the existing entry that `entry` should be merged into, with its number in the ring.
fn purge_to_extend(
    view: &dyn Table,
    ring: &Ring,
    entry: &pb::AuditEntry,
    time: Time,
) -> Result<Option<(u64, pb::AuditEntry)>, TableError> {
    if entry.purged == 0 {
        return Ok(None);
    }
    let (rows, _) = ring.page::<pb::AuditEntry>(view, 0, MERGED_WITHIN)?;
    let numbered = (1..=ring.newest(view)?).rev().zip(rows);
    let recent = numbered.filter(|(_, row)| time.since(Time(row.at)) < PURGE_BURST);
    let purges = recent.filter(|(_, row)| row.purged > 0 && row.user == entry.user).collect::<Vec<_>>();
    if purges.len() < PURGES_APART {
        return Ok(None);
    }
    Ok(purges.into_iter().next())
}

/// Returns the longest common ancestor of two paths. A directory without a path, such as the anchor of a file
/// with hard links, is ignored.
fn common_path(one: &str, other: &str) -> String {
    if !one.starts_with('/') || !other.starts_with('/') {
        return if other.starts_with('/') { other } else { one }.to_owned();
    }
    let same = one.split('/').zip(other.split('/')).take_while(|(one, other)| one == other);
    let path = same.map(|(name, _)| name).collect::<Vec<_>>().join("/");
    if path.is_empty() { "/".to_owned() } else { path }
}

pub(crate) fn list(view: &dyn Table, op: pb::ListAudit) -> Result<pb::AuditEntries, TableError> {
    let limit = op.limit.clamp(1, HISTORY_PAGE_MAX);
    let mut entries = Vec::new();
    let mut has_more = false;
    for ring in RINGS {
        let before = if op.before == 0 { 0 } else { first_number_from(view, ring, op.before)? };
        let (page, next) = ring.page::<pb::AuditEntry>(view, before, limit)?;
        entries.extend(page);
        has_more |= next != 0;
    }
    entries.sort_by_key(|entry| Reverse(entry.id));
    has_more |= entries.len() > limit as usize;
    entries.truncate(limit as usize);
    for entry in entries.iter_mut().filter(|entry| entry.purged > 1) {
        entry.object = format!("{} ({} names)", entry.object, entry.purged);
    }
    let next = entries.last().filter(|_| has_more).map_or(0, |last| last.id);
    Ok(pb::AuditEntries { entries, next })
}

/// Returns the lowest number in the ring whose entry has an id of at least `id`, or the next free number if
/// there is none.
fn first_number_from(view: &dyn Table, ring: &Ring, id: u64) -> Result<u64, TableError> {
    let mut numbers = 1..ring.newest(view)? + 1;
    while !numbers.is_empty() {
        let middle = numbers.start.midpoint(numbers.end);
        let (rows, _) = ring.page::<pb::AuditEntry>(view, middle + 1, 1)?;
        if rows.first().is_some_and(|row| row.id >= id) {
            numbers.end = middle;
        } else {
            numbers.start = middle + 1;
        }
    }
    Ok(numbers.start)
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use eggs_machine::hash::StateHash;

    use super::*;

    /// Reads all entries, page by page.
    fn listed(view: &dyn Table, limit: u32) -> Vec<pb::AuditEntry> {
        let mut all = Vec::new();
        let mut before = 0;
        loop {
            let page = list(view, pb::ListAudit { before, limit }).unwrap();
            all.extend(page.entries);
            before = page.next;
            if before == 0 {
                return all;
            }
        }
    }

    #[test]
    fn users_with_grants_evict_only_their_own_entries() {
        let table = MemoryTable::default();
        let mut tx: Tx<'_> = Tx::new(&table, StateHash::default());
        let last = OF_GRANTS.rows_max + 5;
        let of_admins = [1, last - 2];
        for id in 1..=last {
            let entry = pb::AuditEntry { is_by_grant: !of_admins.contains(&id), ..Default::default() };
            store(&mut tx, Time(1), entry).unwrap();
        }
        let ids = listed(&tx, 500).iter().map(|entry| entry.id).collect::<Vec<_>>();
        assert_eq!(ids, (5..=last).rev().chain([1]).collect::<Vec<_>>());
    }

    #[test]
    fn long_purge_is_merged_and_hides_no_other_entry() {
        let table = MemoryTable::default();
        let mut tx: Tx<'_> = Tx::new(&table, StateHash::default());
        let mut purge = |user: &str, path: &str, time| {
            let entry =
                pb::AuditEntry { user: user.into(), object: path.into(), purged: 1, ..Default::default() };
            store(&mut tx, time, entry).unwrap();
        };
        for index in 0..100 {
            purge("ann", &format!("/tree/below/{index}"), Time(1));
        }
        purge("bob", "/b", Time(1));
        purge("ann", "/tree/beside", Time(1));
        purge("ann", "inode 0x1/version", Time(1));
        for path in ["/later", "/last"] {
            purge("ann", path, Time(1).saturating_add(PURGE_BURST));
        }
        let objects = listed(&tx, 3).into_iter().map(|entry| entry.object).collect::<Vec<_>>();
        assert_eq!(objects[..5], ["/last", "/later", "/b", "/tree (95 names)", "/tree/below/6"]);
        assert_eq!(objects.len(), PURGES_APART + 3);
    }
}
