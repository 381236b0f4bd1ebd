//! Reads the tables of a backup from its destination, using the code of `eggsctl restore`.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use eggs_backup_core::replay::GroupReplay;
use eggs_backup_core::run::RunReader;
use eggs_crossdir_core::CrossdirMachine;
use eggs_machine::{Batch, Machine, MemoryTable};
use eggs_proto::limits::LEVEL;
use eggs_proto::{GroupId, InodeId, ShardId, Time, pb};
use eggs_shard_core::ShardMachine;
use eggs_shard_core::schema::Key;
use prost::Message;

use crate::bug::{Bug, BuggyShard};
use crate::check::facts::Facts;
use crate::nodes::folders::Folder;

/// The tables of the groups that a cut covers.
#[derive(Default)]
pub(crate) struct Tables {
    pub shards: BTreeMap<ShardId, MemoryTable>,
    pub coordinator: MemoryTable,
}

/// Parameters for skipping ids, which turns the restored groups into groups of a new cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdSkip {
    pub restores: u32,
    pub now: Time,
}

impl Tables {
    pub fn all(&self) -> impl Iterator<Item = (GroupId, &MemoryTable)> {
        let shards = self.shards.iter().map(|(&shard, table)| (shard.into(), table));
        shards.chain([(GroupId::CROSSDIR, &self.coordinator)])
    }

    /// Returns the spans that are not garbage.
    pub fn needed_spans(&self, facts: &Facts) -> Vec<(InodeId, pb::Span)> {
        let expired =
            facts.eden.iter().filter(|(_, expired)| *expired).map(|(file, _)| file).collect::<BTreeSet<_>>();
        let rows = self.shards.values().flat_map(MemoryTable::iter);
        let spans = rows.filter_map(|(key, value)| match Key::parse(key)? {
            Key::Span(file, _) if !expired.contains(&file) => {
                Some((file, pb::Span::decode(value.clone()).ok()?))
            }
            _ => None,
        });
        spans.collect()
    }
}

/// Returns the result of a future that reads a [`Folder`]. Such a future is always ready.
pub(crate) fn expect_ready<T>(reading: impl Future<Output = T>) -> T {
    match pin!(reading).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a folder answers at once"),
    }
}

pub(crate) fn replay(
    folder: &Folder,
    manifest: &pb::BackupManifest,
    bug: Option<Bug>,
    skip: Option<IdSkip>,
) -> Result<Tables, String> {
    let log = records(folder, &manifest.log)?;
    let cut = if bug == Some(Bug::CutAtLastEntry) { Time::MAX } else { Time(manifest.cut) };
    let mut tables = Tables::default();
    for stored in &manifest.groups {
        let base = records(folder, stored.base.as_slice())?;
        let records = base.iter().chain(&log);
        if let Some(shard) = GroupId(stored.group as u16).shard() {
            let machine = BuggyShard { machine: ShardMachine { shard }, bug, program: LEVEL };
            tables.shards.insert(shard, replay_group(machine, stored, cut, records, skip)?);
        } else {
            tables.coordinator = replay_group(CrossdirMachine, stored, cut, records, skip)?;
        }
    }
    Ok(tables)
}

/// Returns the registry's rows from the backup.
pub(crate) fn registry(folder: &Folder, manifest: &pb::BackupManifest) -> Result<MemoryTable, String> {
    let rows = records(folder, manifest.registry.as_slice())?.into_iter().flat_map(|record| record.rows);
    let mut table = MemoryTable::default();
    table.apply(Batch { changes: rows.map(|row| (row.key, Some(row.value))).collect() });
    Ok(table)
}

fn replay_group<'a>(
    machine: impl Machine,
    stored: &pb::BackupGroup,
    cut: Time,
    mut records: impl Iterator<Item = &'a pb::BackupRecord>,
    skip: Option<IdSkip>,
) -> Result<MemoryTable, String> {
    let mut replay = GroupReplay::new(machine, MemoryTable::default(), stored, cut).map_err(text)?;
    records.try_for_each(|record| replay.take(record)).map_err(text)?;
    let mut replayed = replay.finish().map_err(text)?;
    if let Some(IdSkip { restores, now }) = skip {
        replayed.skip_numbers(restores, now).map_err(text)?;
    }
    Ok(replayed.state)
}

fn records(folder: &Folder, runs: &[pb::BackupRun]) -> Result<Vec<pb::BackupRecord>, String> {
    let mut records = Vec::new();
    for run in runs {
        let mut reader = RunReader::new(run);
        while let Some(record) = expect_ready(reader.next(folder)).map_err(text)? {
            records.push(record);
        }
    }
    Ok(records)
}

pub(super) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
