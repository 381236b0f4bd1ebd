//! Builds the registry of a new cluster from the rows of a backup (RG-39).
//!
//! The registry's rows were read shortly after the instant at which the shards were backed up. The rows may
//! therefore name directories that the shards do not have, just as after a removal, and the shards may lack
//! work that the rows record as finished.

use bytes::Bytes;
use eggs_machine::hash::StateHash;
use eggs_machine::{MemoryTable, TableError, Tx, group};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::text::utc_minute;
use eggs_proto::tiers::is_bucket;
use eggs_proto::{BlockServiceId, ClusterId, Message, StoreId, Time, address, flags, pb};
use pb::StoreKind::{StoreCrossdir, StoreShard, StoreShuckle};

use crate::history::events;
use crate::machine::RegistryMachine;
use crate::numbers::skip_command;
use crate::schema::{self, RowKind, decode};
use crate::{groups_of, kind_name, replicas, users, validate};

/// Describes the cluster that a restore creates. It has one host, which is the only voter of all groups.
#[derive(Debug, Clone)]
pub struct Restored {
    pub cluster: ClusterId,
    /// The restore count of the new cluster, as in [`pb::BackupSettings`]. `restores_of_backup` is the count
    /// of the cluster that made the backup.
    pub restores: u32,
    pub restores_of_backup: u32,
    pub cut: Time,
    /// The registry's clock is advanced past this time.
    pub now: Time,
    /// One store of each kind. Their first heartbeats supply their addresses.
    pub stores: Vec<(StoreId, pb::StoreKind)>,
    pub host: String,
    /// Whether the old cluster secret is still used. If not, the rows of logins and access keys are kept, but
    /// grant no access (RG-27).
    pub has_old_secret: bool,
    /// The latest backup that has changes which the restored cluster lacks, if any. This field and the next
    /// two are the same as in [`pb::BackupSettings`].
    pub newer: Option<pb::NewerBackup>,
    pub is_read_only: bool,
    pub skipped_blocks: Vec<pb::BlockIdRange>,
}

/// A summary of a backup's contents, for display.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct BackupContents {
    pub cluster: ClusterId,
    pub is_closed: bool,
    pub replicas: u32,
    /// The users, sorted by name.
    pub users: Vec<pb::User>,
    /// The disks, sorted by id.
    pub disks: Vec<BackedUpDisk>,
    pub grants: u64,
    pub access_keys: usize,
    pub share_links: usize,
    /// The snapshots, sorted by directory and name.
    pub snapshots: Vec<pb::Pin>,
    pub exports: Vec<pb::Export>,
    /// The bucket that is a backup location.
    pub bucket: Option<BlockServiceId>,
}

/// A disk or bucket of the old cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackedUpDisk {
    pub id: BlockServiceId,
    pub path: String,
    pub host: String,
    pub is_bucket: bool,
    /// Whether the disk was drained or written off.
    pub is_removed: bool,
}

/// Summarizes the rows of a backup.
///
/// # Errors
/// If the rows are damaged.
pub fn contents(backup: &MemoryTable) -> Result<BackupContents, TableError> {
    let meta = meta(backup)?;
    let disk = |(id, row): (BlockServiceId, pb::BlockServiceRow)| BackedUpDisk {
        id,
        is_bucket: is_bucket(row.storage_class, &row.path),
        is_removed: row.flags & flags::DECOMMISSIONED != 0,
        host: if row.host.is_empty() { address::host(&row.address).to_owned() } else { row.host },
        path: row.path,
    };
    let cluster = ClusterId::from_bytes(&meta.cluster_id);
    Ok(BackupContents {
        cluster: cluster.ok_or_else(|| TableError("the backup has no cluster id".to_owned()))?,
        is_closed: meta.closed,
        replicas: meta.replicas,
        users: users::list(backup)?.users,
        disks: schema::block_services(backup)?.into_iter().map(disk).collect(),
        grants: meta.grants,
        access_keys: schema::count_access_keys(backup)?,
        share_links: schema::share_links(backup)?.len(),
        snapshots: schema::pins(backup)?,
        exports: schema::exports(backup)?,
        bucket: schema::backup_settings(backup)?.bucket.map(|bucket| BlockServiceId(bucket.block_service)),
    })
}

/// Builds the complete state of the new registry. `backup` contains the rows from
/// [`read_rows`](crate::backups::read_rows).
///
/// # Errors
/// If the rows are damaged, or `restored` does not describe a new cluster.
pub fn rows(backup: &MemoryTable, restored: &Restored) -> Result<MemoryTable, TableError> {
    let since_backup = restored.restores.saturating_sub(restored.restores_of_backup);
    if since_backup == 0 {
        return Err(TableError("a restored cluster must count more restores than its backup".to_owned()));
    }
    let mut table = MemoryTable::default();
    let mut tx: Tx<'_> = Tx::new(&table, StateHash::default());
    for (key, value) in backup.iter() {
        if let Some(value) = carried_over(RowKind::of(key)?, value, restored.cut)? {
            tx.put(key.clone(), value)?;
        }
    }
    let now = restored.now.max(restored.cut);
    tx.put(schema::META, new_meta(meta(backup)?, restored.cluster, now).encode_to_vec())?;
    tx.put(schema::BACKUPS, new_settings(schema::backup_settings(backup)?, restored).encode_to_vec())?;
    add_host(&mut tx, restored)?;
    let text = format!("the cluster was restored from its backup of {}", utc_minute(restored.cut));
    events::happened(&mut tx, now, "restored", "", text)?;
    // Apply the command as a log entry, so that it also sets the group's clock.
    let skip = pb::LogEntry { time: now.0, command: skip_command(since_backup), ..Default::default() };
    group::apply(&RegistryMachine, &mut tx, &skip.encode_to_vec())?;
    let (batch, _) = tx.finish();
    table.apply(batch);
    Ok(table)
}

fn meta(backup: &MemoryTable) -> Result<pb::RegistryMetaRow, TableError> {
    let meta = schema::meta(backup)?.filter(|meta| meta.level >= LEVEL_0_4_0);
    meta.ok_or_else(|| TableError("the backup has no registry".to_owned()))
}

/// Returns a row's value in the new registry, or `None` to drop it. The match has no wildcard, so that every
/// new kind must be listed here.
fn carried_over(kind: RowKind, value: &Bytes, cut: Time) -> Result<Option<Bytes>, TableError> {
    let value = match kind {
        // Mark the access area's tree again, because the shards may lack marks that were made after they were
        // backed up.
        RowKind::Area => {
            let mut area: pb::Area = decode(value, "area row")?;
            if area.state() == pb::AreaState::Marked {
                area.set_state(pb::AreaState::Marking);
            }
            area.encode_to_vec().into()
        }
        // A snapshot taken after the shards were backed up (`cut`) shows the files as of that backup, so it
        // gets the backup's instant. It must not be dropped, because no later backup was made if no file has
        // changed since.
        RowKind::Pin => {
            let pin: pb::Pin = decode(value, "snapshot row")?;
            pb::Pin { instant: pin.instant.min(cut.0), ..pin }.encode_to_vec().into()
        }
        // The restored export has no owner and no snapshots, so its first run takes ownership of the bucket
        // and compares all of its contents.
        RowKind::Export => {
            let export: pb::Export = decode(value, "export row")?;
            pb::Export { complete_at: export.complete_at.min(cut.0), ..export }.encode_to_vec().into()
        }
        RowKind::User
        | RowKind::UserGroup
        | RowKind::AccessKey
        | RowKind::ShareLink
        | RowKind::Audit
        | RowKind::AuditOfGrants
        | RowKind::AuditOfLinks
        | RowKind::BlockService
        | RowKind::Damage
        | RowKind::Job
        | RowKind::Handover => value.clone(),
        // These rows are recreated.
        RowKind::Meta | RowKind::Backups | RowKind::Store | RowKind::Group => return Ok(None),
        RowKind::Invitation | RowKind::Sample | RowKind::Event | RowKind::Problem => return Ok(None),
    };
    Ok(Some(value))
}

fn new_meta(old: pb::RegistryMetaRow, cluster: ClusterId, now: Time) -> pb::RegistryMetaRow {
    pb::RegistryMetaRow {
        cluster_id: Bytes::copy_from_slice(&cluster.0),
        replicas: 1,
        // Keep the original number of replicas, because the hosts' settings may have outlived their metadata
        // and still contain that number.
        replicas_at_first: replicas::at_first(&old),
        collection_paused: true,
        // Raise the purge fence to now, because the fence in the backup may be older than the purges that the
        // backup contains (GC-14).
        purge_fence: now.0,
        ..old
    }
}

fn new_settings(old: pb::BackupSettings, restored: &Restored) -> pb::BackupSettings {
    let unreviewed = pb::UnreviewedRestore {
        cut: restored.cut.0,
        has_old_secret: restored.has_old_secret,
        has_missed_newer: false,
    };
    pb::BackupSettings {
        restores: restored.restores,
        unreviewed: Some(unreviewed),
        newer: restored.newer,
        superseded_until: restored.cut.0,
        is_read_only: restored.is_read_only,
        skipped_blocks: [&old.skipped_blocks[..], &restored.skipped_blocks].concat(),
        has_rival_blocks: old.has_rival_blocks || restored.newer.is_some(),
        ..old
    }
}

/// Adds the restored host's stores, and the groups whose replicas they already have. No store creates these
/// groups (RG-11).
fn add_host(tx: &mut Tx<'_>, restored: &Restored) -> Result<(), TableError> {
    validate::host(&restored.host).map_err(|error| TableError(error.message))?;
    for kind in [StoreShuckle, StoreCrossdir, StoreShard] {
        let Some(&(id, _)) = restored.stores.iter().find(|(_, its)| *its == kind) else {
            return Err(TableError(format!("the restored host has no {} store", kind_name(kind))));
        };
        let host = restored.host.clone();
        let registered_at = restored.now.0;
        let store = pb::StoreRow { kind: kind.into(), host, registered_at, ..Default::default() };
        tx.put(schema::store_key(id), store.encode_to_vec())?;
        let row = pb::GroupRow {
            founding: Vec::new(),
            wanted: Some(pb::WantedReplicas { voters: vec![id.0], preferred: id.0, ..Default::default() }),
            membership: Some(pb::Membership { voters: vec![id.0], ..Default::default() }),
        };
        for group in groups_of(kind) {
            tx.put(schema::group_key(group), row.encode_to_vec())?;
        }
    }
    Ok(())
}
