//! The registry rows that go into a backup (RG-38).
//!
//! The rows are rewritten at each backup location whenever their digest changes. The digest therefore leaves
//! out everything that changes in an idle cluster, and a backup contains such values as of the last real
//! change.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_machine::table::{RESERVED, after, prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::{Message, pb};

use crate::history::audit::MERGED_WITHIN;
use crate::janitor::is_done;
use crate::schema::{self, RowKind, decode};

/// Target size of a page. The row that reaches this size is the last one in the page.
const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of metadata daemon addresses in a backup. A restore asks each of them whether the old
/// cluster is still running.
const ADDRESSES_MAX: usize = 256;

/// A row as it is stored in a backup.
struct BackupRow {
    value: Bytes,
    /// The part of the row that goes into the digest, so that only changes to it trigger a rewrite.
    lasting: Bytes,
}

impl BackupRow {
    fn whole(value: Bytes) -> BackupRow {
        BackupRow { lasting: value.clone(), value }
    }

    fn of<R: Message>(value: &R, lasting: &R) -> BackupRow {
        BackupRow { value: value.encode_to_vec().into(), lasting: lasting.encode_to_vec().into() }
    }
}

/// Converts a stored row to its backup form, or returns `None` to leave it out.
type BackupRowFilter = fn(&Bytes) -> Result<Option<BackupRow>, TableError>;

/// Returns the conversion for rows of `kind`, or `None` if they are not backed up. The match has no wildcard,
/// so that every new kind must be listed here.
fn keep_of(kind: RowKind) -> Option<BackupRowFilter> {
    match kind {
        RowKind::UserGroup | RowKind::Area | RowKind::AccessKey | RowKind::Audit => Some(whole),
        RowKind::User => Some(user),
        RowKind::ShareLink | RowKind::Damage => Some(whole),
        RowKind::AuditOfGrants | RowKind::AuditOfLinks => Some(whole),
        RowKind::Meta => Some(meta),
        RowKind::Backups => Some(settings),
        RowKind::BlockService => Some(block_service),
        RowKind::Pin => Some(pin),
        RowKind::Export => Some(export),
        RowKind::Job => Some(job),
        RowKind::Handover => Some(handover),
        // A restored cluster has different hosts.
        RowKind::Store | RowKind::Group | RowKind::Invitation => None,
        // These rows change even in an idle cluster.
        RowKind::Sample | RowKind::Event | RowKind::Problem => None,
    }
}

/// Returns one page of rows, with the digest of all rows. This must only be called on a leader that the other
/// replicas have confirmed.
///
/// # Errors
/// If the table fails, or has a row of an unknown kind.
pub fn read_rows(table: &dyn Table, op: &pb::ReadRegistry) -> Result<pb::RegistryRows, TableError> {
    let kinds = kept_kinds(table)?;
    let addresses = schema::stores(table)?.into_iter().map(|(_, row)| row.address).collect::<BTreeSet<_>>();
    let settings = schema::backup_settings(table)?;
    let meta = schema::meta(table)?.unwrap_or_default();
    let mut reply = pb::RegistryRows {
        digest: digest(table, &kinds)?,
        level: meta.level,
        reigns: meta.reigns.iter().map(|reign| reign.began_at).collect(),
        restores: settings.restores,
        superseded_until: settings.superseded_until,
        rival_cut: settings.newer.map_or(0, |newer| newer.cut),
        skipped_blocks: settings.skipped_blocks,
        addresses: addresses.into_iter().filter(|address| !address.is_empty()).take(ADDRESSES_MAX).collect(),
        ..Default::default()
    };
    if reply.digest == op.known_digest {
        return Ok(reply);
    }
    let mut bytes = 0;
    for (kind, keep) in kinds {
        let from = after(&op.after).max(kind.tag().to_vec());
        let end = prefix_end(kind.tag());
        if reply.more || from >= end {
            continue;
        }
        scan(table, &from, &end, |key, value| {
            let Some(BackupRow { value, .. }) = keep(value)? else { return Ok(true) };
            reply.more = bytes >= PAGE_BYTES;
            if !reply.more {
                bytes += key.len() + value.len();
                reply.rows.push(pb::StoredRow { key: key.clone(), value });
            }
            Ok(!reply.more)
        })?;
    }
    Ok(reply)
}

/// Returns the kinds of rows in the table that go into a backup, in key order. Sessions and the clock are
/// left out.
fn kept_kinds(table: &dyn Table) -> Result<Vec<(RowKind, BackupRowFilter)>, TableError> {
    let mut kinds = Vec::new();
    let mut from = prefix_end(&[RESERVED]);
    while let Some((key, _)) = table.page(&from, &[], 1)?.pop() {
        let kind = RowKind::of(&key)?;
        kinds.extend(keep_of(kind).map(|keep| (kind, keep)));
        from = prefix_end(kind.tag());
    }
    Ok(kinds)
}

fn digest(table: &dyn Table, kinds: &[(RowKind, BackupRowFilter)]) -> Result<Bytes, TableError> {
    let mut hasher = blake3::Hasher::new();
    for &(kind, keep) in kinds {
        let is_audit = matches!(kind, RowKind::Audit | RowKind::AuditOfGrants | RowKind::AuditOfLinks);
        let mut rows = 0;
        scan(table, kind.tag(), &prefix_end(kind.tag()), |key, value| {
            if let Some(BackupRow { lasting, .. }) = keep(value)? {
                for part in [key, &lasting] {
                    hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
                }
            }
            // Hash only the first rows of the audit log. They are its newest entries, and older entries do
            // not change.
            rows += 1;
            Ok(!is_audit || rows < MERGED_WITHIN)
        })?;
    }
    Ok(Bytes::copy_from_slice(hasher.finalize().as_bytes()))
}

fn whole(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    Ok(Some(BackupRow::whole(value.clone())))
}

/// Converts the meta row for a backup. Drops the list of removed users, because a restore invalidates all
/// access tokens. Also drops the data directory fingerprints and leader epochs, because the restored cluster
/// has different data directories and leaders.
fn meta(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let row = pb::RegistryMetaRow {
        removed: Vec::new(),
        birthmarks: Vec::new(),
        reigns: Vec::new(),
        ..decode(value, "meta row")?
    };
    let lasting = pb::RegistryMetaRow { epoch: 0, purge_fence: 0, ..row.clone() };
    Ok(Some(BackupRow::of(&row, &lasting)))
}

/// Converts a user row for a backup. Leaves the last-use time out of the digest, because any running program
/// keeps updating it.
fn user(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let row: pb::UserRow = decode(value, "user row")?;
    Ok(Some(BackupRow::of(&row, &pb::UserRow { used_at: 0, ..row.clone() })))
}

fn settings(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let pb::BackupSettings {
        bucket,
        restores,
        newer,
        superseded_until,
        skipped_blocks,
        has_rival_blocks,
        ..
    } = decode(value, "row of backups")?;
    let row = pb::BackupSettings {
        bucket,
        restores,
        newer,
        superseded_until,
        skipped_blocks,
        has_rival_blocks,
        ..Default::default()
    };
    // Omit a row with only default settings. The first request for a backup creates such a row, which must
    // not count as a change.
    Ok((row != pb::BackupSettings::default()).then(|| BackupRow::of(&row, &row)))
}

/// Drops the disk's key, so that a discarded disk that holds a backup does not give access to the other
/// disks.
fn block_service(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let row = pb::BlockServiceRow { key: Bytes::new(), ..decode(value, "block service row")? };
    let lasting = pb::BlockServiceRow {
        address: String::new(),
        capacity_bytes: 0,
        used_bytes: 0,
        blocks: 0,
        counter: None,
        scrub: row.scrub.map(|scrub| pb::DiskScrub { started_at: scrub.started_at, ..Default::default() }),
        ..row.clone()
    };
    Ok(Some(BackupRow::of(&row, &lasting)))
}

/// Leaves out the snapshots of exports, because every export round creates one and removes one.
fn pin(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let pin: pb::Pin = decode(value, "snapshot row")?;
    Ok((!pin.is_of_export()).then(|| BackupRow::whole(value.clone())))
}

/// Converts an export row for a backup, dropping its owner and progress. Two facts are kept because they
/// protect the export's bucket: whether the bucket belongs to another cluster, and whether the export has
/// been complete before.
fn export(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let stored: pb::Export = decode(value, "export row")?;
    let is_foreign = stored.outcome() == pb::ExportOutcome::Foreign;
    let pb::Export { id, directory, path, bucket, complete_at, .. } = stored;
    let mut row = pb::Export { id, directory, path, bucket, complete_at, ..Default::default() };
    if is_foreign {
        row.set_outcome(pb::ExportOutcome::Foreign);
    }
    let lasting = pb::Export { complete_at: complete_at.min(1), ..row.clone() };
    Ok(Some(BackupRow::of(&row, &lasting)))
}

/// Converts a job row for a backup. Drops the progress of an unfinished job so that the job restarts, because
/// the progress may be newer than the backup of the shards.
fn job(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let mut job: pb::Job = decode(value, "job row")?;
    if !is_done(&job) {
        job.progress = None;
    }
    Ok(Some(BackupRow::of(&job, &job)))
}

/// Backs up only running tree replacements (handovers), which the janitor will finish. A waiting handover has
/// changed nothing yet, and the result of a finished one will not be read.
fn handover(value: &Bytes) -> Result<Option<BackupRow>, TableError> {
    let handover: pb::Handover = decode(value, "handover row")?;
    let is_running = handover.state() == pb::HandoverState::HandoverRunning;
    Ok(is_running.then(|| BackupRow::whole(value.clone())))
}
