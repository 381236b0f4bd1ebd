//! Checks that no two clusters of a run allocate the same id (BK-4). Each kind of id comes from a counter, so
//! each cluster has used one contiguous range.

use std::collections::BTreeMap;
use std::ops::Range;

use eggs_machine::{MemoryTable, Table};
use eggs_proto::{GroupId, pb};
use prost::Message;

use crate::world::{World, with_store};

/// The key of the counters, in groups of every kind.
pub(crate) const META_KEY: &[u8] = b"M";

/// A group, and the kind of id that the counter allocates.
type Counter = (GroupId, &'static str);

#[derive(Debug, Default)]
pub(crate) struct Ids {
    /// The initial counter values of the current cluster.
    first: BTreeMap<Counter, u64>,
    /// The id ranges that earlier clusters have allocated.
    given: Vec<(Counter, Range<u64>)>,
}

impl Ids {
    /// Records the initial counters of a group in a restored cluster.
    pub fn begin(&mut self, group: GroupId, table: &MemoryTable) {
        self.first.extend(counters(group, table));
    }
}

/// Compares the ids of the current cluster, at the end of its life, with the ids of the earlier clusters.
pub(crate) fn check(world: &mut World, wrong: &mut Vec<String>) {
    let mut last: BTreeMap<Counter, u64> = BTreeMap::new();
    for node in &world.nodes {
        let here = with_store!(node, |host| {
            let views =
                host.store.groups().into_iter().filter_map(|id| Some((id, host.store.local_view(id)?)));
            views.flat_map(|(id, view)| counters(id, view)).collect::<Vec<_>>()
        });
        for (counter, value) in here.unwrap_or_default() {
            let highest = last.entry(counter).or_default();
            *highest = value.max(*highest);
        }
    }
    let ids = &mut world.disasters.ids;
    for (counter @ (group, kind), end) in last {
        let ours = ids.first.get(&counter).copied().unwrap_or(0)..end;
        let overlaps = |theirs: &Range<u64>| ours.start.max(theirs.start) < ours.end.min(theirs.end);
        if let Some((_, theirs)) = ids.given.iter().find(|(of, theirs)| *of == counter && overlaps(theirs)) {
            wrong
                .push(format!("BK-4: {group} has given the {kind} {theirs:?}, and after a restore {ours:?}"));
        }
        ids.given.push((counter, ours));
    }
}

fn counters(group: GroupId, table: &MemoryTable) -> Vec<(Counter, u64)> {
    let row = table.get(META_KEY).ok().flatten().unwrap_or_default();
    let values = if group == GroupId::SHUCKLE {
        let meta = pb::RegistryMetaRow::decode(row).unwrap_or_default();
        vec![("users", meta.users_added), ("areas", meta.areas_added), ("jobs", meta.next_job)]
    } else if group == GroupId::CROSSDIR {
        vec![("transactions", pb::CrossdirMetaRow::decode(row).unwrap_or_default().next_transaction)]
    } else {
        let meta = pb::ShardMetaRow::decode(row).unwrap_or_default();
        vec![
            ("directories", meta.next_directory),
            ("files", meta.next_file),
            ("symlinks", meta.next_symlink),
            ("blocks", meta.next_block),
            ("numbers", meta.next_number),
        ]
    };
    values.into_iter().map(|(kind, value)| ((group, kind), value)).collect()
}
