//! Loads one backup from a place (a disk or bucket): validates its manifest and registry, and sorts its
//! records by group.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use eggs_backup_core::run::RunReader;
use eggs_backup_core::{BackupStorage, files};
use eggs_machine::{Batch, MemoryTable};
use eggs_proto::limits::LEVEL;
use eggs_proto::{GroupId, Message as _, ShardId, Time, pb};
use eggs_shuckle_core::restored::{self, BackupContents};
use tokio::sync::mpsc;

use crate::error::{Error, Result, blocking};
use crate::folder::{RecordWriter, WorkFolder};
use crate::progress::{RestoreProgress, RestoreStage};
use crate::read_ahead::PrefetchingPlace;

/// Maximum number of records queued for the sorting thread. Each record is at most as large as one message.
const RECORDS_WAITING_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct LoadedBackup {
    pub manifest: pb::BackupManifest,
    /// The registry's rows. They fit in memory, because the registry service also keeps them there.
    pub registry: MemoryTable,
    pub contents: BackupContents,
}

/// A temporary file with the records of one group: first its base snapshot, then its part of the log.
#[derive(Debug)]
pub(crate) struct GroupSpool {
    pub group: pb::BackupGroup,
    pub path: PathBuf,
    pub bytes: u64,
}

impl LoadedBackup {
    /// Validates the manifest and reads the registry's rows.
    pub async fn open(place: &impl BackupStorage, manifest: pb::BackupManifest) -> Result<LoadedBackup> {
        if manifest.level > LEVEL {
            return Err(Error::NewerLevel(manifest.level));
        }
        let all = ShardId::all().map(GroupId::from).chain([GroupId::CROSSDIR]);
        if !manifest.groups.iter().map(|group| group.group).eq(all.map(|group| u32::from(group.0))) {
            return Err(Error::damaged("its manifest does not list every group exactly once"));
        }
        let run =
            manifest.registry.ok_or_else(|| Error::damaged("its manifest has no entry for the registry"))?;
        let mut reader = RunReader::new(&run);
        let mut registry = MemoryTable::default();
        while let Some(record) = reader.next(place).await? {
            let changes = record.rows.into_iter().map(|row| (row.key, Some(row.value))).collect();
            registry.apply(Batch { changes });
        }
        let contents = restored::contents(&registry)?;
        if manifest.cluster_id[..] != contents.cluster.0[..] {
            return Err(Error::damaged("its registry belongs to another cluster"));
        }
        Ok(LoadedBackup { manifest, registry, contents })
    }

    pub fn cut(&self) -> Time {
        Time(self.manifest.cut)
    }

    /// Returns the total size of the backup's files.
    pub fn bytes(&self) -> u64 {
        files::bytes(&self.manifest)
    }

    /// Reads and verifies each file of the backup once, and sorts the records into one temporary file per
    /// group.
    pub async fn spool(
        &self,
        place: &impl BackupStorage,
        folder: &Arc<WorkFolder>,
        progress: &RestoreProgress,
    ) -> Result<Vec<GroupSpool>> {
        let bases = self.manifest.groups.iter().filter_map(|group| group.base);
        let runs: Vec<pb::BackupRun> = bases.chain(self.manifest.log.iter().copied()).collect();
        progress.begin(RestoreStage::Reading, self.bytes());
        let (sender, receiver) = mpsc::channel(RECORDS_WAITING_MAX);
        let folder = Arc::clone(folder);
        let groups = self.manifest.groups.clone();
        let sorting = blocking(move || sort(&folder, groups, receiver));
        let (read, sorted) = tokio::join!(read(place, &runs, sender, progress), sorting);
        read.and(sorted)
    }
}

async fn read(
    place: &impl BackupStorage,
    runs: &[pb::BackupRun],
    records: mpsc::Sender<pb::BackupRecord>,
    progress: &RestoreProgress,
) -> Result {
    let place = PrefetchingPlace::new(place, runs, progress).await;
    for run in runs {
        let mut reader = RunReader::new(run);
        while let Some(record) = reader.next(&place).await? {
            if records.send(record).await.is_err() {
                // The sorting thread has failed, and returns its own error.
                return Ok(());
            }
        }
    }
    Ok(())
}

fn sort(
    folder: &WorkFolder,
    groups: Vec<pb::BackupGroup>,
    mut records: mpsc::Receiver<pb::BackupRecord>,
) -> Result<Vec<GroupSpool>> {
    let mut spools = BTreeMap::new();
    for group in groups {
        let path = folder.path().join(format!("{}.records", group.group));
        let writer = RecordWriter::create(path.clone())?;
        spools.insert(group.group, (writer, GroupSpool { group, path, bytes: 0 }));
    }
    while let Some(record) = records.blocking_recv() {
        let (writer, spool) =
            spools.get_mut(&record.group).ok_or_else(|| Error::damaged("a record has no group"))?;
        let encoded = record.encode_to_vec();
        writer.push(&[], &encoded)?;
        spool.bytes += encoded.len() as u64;
    }
    spools.into_values().map(|(writer, spool)| writer.finish().map(|()| spool)).collect()
}
