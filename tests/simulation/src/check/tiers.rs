//! Compares the objects that spans refer to with the contents of the bucket (TI-1, TI-2).

use eggs_machine::Table;
use eggs_machine::table::prefix_end;
use eggs_proto::{BlockId, InodeId, pb};
use eggs_shard_core::schema::{Key, SPAN, eden_key};
use prost::Message;

use super::facts::Facts;
use crate::nodes::bucket::Bucket;
use crate::world::World;

/// Checks the invariants that must hold at all times. This runs while faults are being injected, because a
/// later drop or purge would hide a violation.
pub(crate) fn watch(world: &World) -> Result<(), String> {
    let Some(bucket) = &world.common.bucket else { return Ok(()) };
    for shard in world.cluster.shards() {
        // A leader that is behind may still refer to objects that have become garbage.
        let committed = world.kernel.oracle.committed(shard.into());
        if world.leading(shard.into()).is_none_or(|(_, status)| status.applied_index < committed) {
            continue;
        }
        let Some(view) = world.shard_host(shard).and_then(|host| host.view(shard)) else { continue };
        for (key, value) in view.page(&[SPAN], &prefix_end(&[SPAN]), usize::MAX).unwrap_or_default() {
            let (Some(Key::Span(file, _)), Ok(span)) = (Key::parse(&key), pb::Span::decode(value)) else {
                continue;
            };
            let eden = view.get(&eden_key(file)).ok().flatten();
            if !eden.is_some_and(|row| pb::EdenRow::decode(row).is_ok_and(|row| row.expired)) {
                object_of(&bucket.borrow(), file, &span)?;
            }
        }
    }
    Ok(())
}

fn object_of(bucket: &Bucket, file: InodeId, span: &pb::Span) -> Result<(), String> {
    let Some(object) = span.all_blocks().find(|block| block.block_service == bucket.identity.service.0)
    else {
        return Ok(());
    };
    let id = BlockId(object.block);
    let wrong = |what| Err(format!("{what}: object {id} of the span at {} of {file}", span.offset));
    match bucket.objects.get(&id) {
        _ if bucket.erased.contains(&id) => wrong("TI-2, erased while its span names it"),
        _ if !bucket.stored.contains(&id) => wrong("TI-1, never stored"),
        None if span.is_object() => wrong("TI-1, missing, and the disks have dropped the span"),
        _ => Ok(()),
    }
}

/// Checks that the bucket has the correct bytes for every span that refers to it, and no other objects. The
/// janitor must have finished its work first.
pub(crate) fn check(world: &World, facts: &Facts, wrong: &mut Vec<String>) {
    let Some(bucket) = world.common.bucket.as_ref().map(|bucket| bucket.borrow()) else { return };
    wrong.extend(watch(world).err());
    for (file, span) in facts.objects.iter().filter(|(file, _)| facts.is_stored(*file)) {
        let bytes = span.all_blocks().find_map(|block| bucket.objects.get(&BlockId(block.block)));
        if bytes.and_then(|bytes| bytes.get(..span.size as usize)).map(crc32fast::hash) != Some(span.crc) {
            wrong.push(format!("the bucket does not have the span at {} of {file}", span.offset));
        }
    }
    // A write that arrives after its block was erased stays in the bucket, as it would on a disk.
    let is_known = |id: &BlockId| {
        facts.known_blocks.contains(&(bucket.identity.service.0, id.0)) || bucket.erased.contains(id)
    };
    let leaked = bucket.objects.keys().filter(|id| !is_known(id));
    wrong.extend(leaked.take(5).map(|id| format!("{id} in the bucket is an object of no file")));
}
