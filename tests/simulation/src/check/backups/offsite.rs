//! Checks that the bucket has every byte of the files as of the instant up to which a manifest is complete
//! (BK-6), for as long as the bucket keeps that manifest.

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::MemoryTable;
use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::{BlockId, InodeId, Time, pb};
use eggs_shard_core::schema::Key;
use prost::Message;

use super::replaying::Tables;
use super::{Cut, Ledger, describe};
use crate::check::facts::Facts;
use crate::check::repaired::work_off;
use crate::client::restriping;
use crate::nodes::bucket::Bucket;
use crate::violation::{Check, Violation};
use crate::world::World;

/// Returns the files of a manifest that were published by `complete_at`, including deleted ones, and all
/// files that they borrow from.
pub(super) fn promised(
    ledger: &mut Ledger,
    tables: &Tables,
    facts: &Facts,
    complete_at: Time,
) -> BTreeSet<InodeId> {
    let rows = file_rows(tables);
    // Use both the names and the change times, because neither is enough alone: names get purged, and the
    // change time is updated by a rename and is 0 below level 2.
    let named = facts.versions.values().flatten().filter(|version| version.created_at <= complete_at);
    let unchanged =
        rows.iter().filter(|(_, row)| !row.nameless && (1..=complete_at.0).contains(&row.changed_at));
    let mut waiting =
        named.map(|version| version.target).chain(unchanged.map(|(&file, _)| file)).collect::<Vec<_>>();
    let mut files = BTreeSet::new();
    while let Some(file) = waiting.pop() {
        if rows.contains_key(&file) && files.insert(file) {
            let loans = facts.loans.needed.iter().filter(|(_, borrower)| *borrower == file);
            waiting.extend(loans.map(|(lender, _)| *lender));
        }
    }
    // The shard lists such a file only because of its restripe time.
    let is_late =
        |row: &pb::FileRow| Time(row.spans_changed_at).since(Time(row.changed_at)) > 4 * CLOCK_AHEAD_MAX;
    ledger.count("complete cuts", !complete_at.is_unset());
    ledger.count("complete cuts with nameless lenders", files.iter().any(|file| rows[file].nameless));
    ledger.count("complete cuts with late restripes", files.iter().any(|file| is_late(&rows[file])));
    files
}

fn file_rows(tables: &Tables) -> BTreeMap<InodeId, pb::FileRow> {
    let rows = tables.shards.values().flat_map(MemoryTable::iter);
    let files = rows.filter_map(|(key, value)| match Key::parse(key)? {
        Key::File(file) => Some((file, pb::FileRow::decode(value.clone()).ok()?)),
        _ => None,
    });
    files.collect()
}

/// Checks all manifests that the bucket keeps, if the bucket has received a manifest or erased an object.
pub(super) fn watch(world: &World, ledger: &mut Ledger, has_changed: bool) -> Result<(), Violation> {
    let Some(bucket) = world.common.bucket.as_ref().map(|bucket| bucket.borrow()) else { return Ok(()) };
    let erased_before = std::mem::replace(&mut ledger.objects_erased, bucket.erased.len());
    if !has_changed && erased_before == bucket.erased.len() {
        return Ok(());
    }
    let mut cuts = ledger.cuts.get(&bucket.identity.service).into_iter().flat_map(BTreeMap::values);
    cuts.try_for_each(|cut| has_objects(&bucket, cut))
}

fn has_objects(bucket: &Bucket, cut: &Cut) -> Result<(), Violation> {
    let service = bucket.identity.service;
    // Holes and small files are stored in the rows and need no object.
    for (file, span) in
        cut.spans.iter().filter(|(file, span)| span.blocks.is_some() && cut.whole.contains(file))
    {
        let object = span.all_blocks().find(|block| block.block_service == service.0);
        let bytes = object.and_then(|object| bucket.objects.get(&BlockId(object.block)));
        let problem = match bytes.map(|bytes| bytes.get(..span.size as usize).map(crc32fast::hash)) {
            Some(crc) if crc == Some(span.crc) => continue,
            Some(_) => "an object with other bytes",
            None if object.is_some() => "an object that is gone",
            None => "no object",
        };
        return Err(Check::Offsite.violated(format!(
            "BK-6: {} is complete to {}, and the span at {} of {file} has {problem}",
            describe(service, &cut.manifest),
            cut.manifest.complete_at,
            span.offset
        )));
    }
    Ok(())
}

/// Restripes files that have not changed for hours, and lets a janitor copy them again. The bucket must then
/// be complete to a later instant.
pub(crate) fn restripe_old_files(world: &mut World) -> Result<(), Violation> {
    let before = complete_at(world);
    world.run_task(restriping::all_shards)?.map_err(|what| Check::Repair.violated(what))?;
    work_off(world)?;
    let has_files = Facts::read(world).is_ok_and(|facts| !facts.blocks.is_empty());
    if has_files && complete_at(world) <= before {
        return Err(Check::Offsite.violated(format!("the bucket stays complete to {before:?}")));
    }
    Ok(())
}

fn complete_at(world: &World) -> Time {
    let ledger = world.common.backups.borrow();
    let newest = ledger.newest().find(|(place, _)| Some(*place) == world.common.bucket_id());
    newest.map_or(Time::ZERO, |(_, cut)| Time(cut.manifest.complete_at))
}
