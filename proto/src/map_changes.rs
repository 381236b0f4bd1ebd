//! Delta encoding of the cluster map, which omits the rows that the requester already has. Every daemon
//! watches the map, so full maps would saturate the registry's link.

use crate::pb;

trait ClusterMapRow: Clone {
    fn last_seen(&mut self) -> &mut u64;
}

impl ClusterMapRow for pb::StoreInfo {
    fn last_seen(&mut self) -> &mut u64 {
        &mut self.last_seen
    }
}

impl ClusterMapRow for pb::GroupPlace {
    fn last_seen(&mut self) -> &mut u64 {
        &mut self.last_seen
    }
}

impl ClusterMapRow for pb::BlockServiceInfo {
    fn last_seen(&mut self) -> &mut u64 {
        &mut self.last_seen
    }
}

/// A hash of each store, group and disk of a map.
#[derive(Debug)]
pub struct RowHashes([Vec<[u8; 8]>; 3]);

impl RowHashes {
    pub fn of(map: &pb::ClusterMapReply) -> RowHashes {
        RowHashes([hashes(&map.stores), hashes(&map.groups), hashes(&map.block_services)])
    }
}

fn hashes(rows: &[impl prost::Message]) -> Vec<[u8; 8]> {
    let hashes = rows.iter().map(|row| blake3::hash(&row.encode_to_vec()));
    hashes.map(|hash| std::array::from_fn(|at| hash.as_bytes()[at])).collect()
}

/// Omits the rows that have the same position and hash in the requester's map.
pub fn shorten(map: &mut pb::ClusterMapReply, RowHashes(own): &RowHashes, RowHashes(known): &RowHashes) {
    map.kept = Some(pb::KeptRows {
        stores: leave_out(&mut map.stores, &own[0], &known[0]),
        groups: leave_out(&mut map.groups, &own[1], &known[1]),
        block_services: leave_out(&mut map.block_services, &own[2], &known[2]),
    });
}

fn leave_out(rows: &mut Vec<impl ClusterMapRow>, own: &[[u8; 8]], known: &[[u8; 8]]) -> Vec<u64> {
    let mut kept = Vec::with_capacity(rows.len());
    rows.retain_mut(|row| {
        let is_same = own.get(kept.len()) == known.get(kept.len());
        let last_seen = if is_same { *row.last_seen() } else { 0 };
        kept.push(last_seen);
        last_seen == 0
    });
    kept
}

/// Undoes [`shorten`]. Returns `None` if the reply does not match the `known` map.
pub fn complete(mut map: pb::ClusterMapReply, known: &pb::ClusterMapReply) -> Option<pb::ClusterMapReply> {
    if let Some(kept) = map.kept.take() {
        map.stores = merge(map.stores, &kept.stores, &known.stores)?;
        map.groups = merge(map.groups, &kept.groups, &known.groups)?;
        map.block_services = merge(map.block_services, &kept.block_services, &known.block_services)?;
    }
    Some(map)
}

fn merge<R: ClusterMapRow>(changed: Vec<R>, kept: &[u64], known: &[R]) -> Option<Vec<R>> {
    let mut changed = changed.into_iter();
    let row = |(at, &last_seen): (usize, &u64)| {
        if last_seen == 0 {
            return changed.next();
        }
        let mut row = known.get(at)?.clone();
        *row.last_seen() = last_seen;
        Some(row)
    };
    kept.iter().enumerate().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delta_encoded_map_is_reconstructed_after_any_row_changes() {
        let map = |ids: &[u64], last_seen| pb::ClusterMapReply {
            stores: ids.iter().map(|&id| pb::StoreInfo { id, last_seen, ..Default::default() }).collect(),
            ..Default::default()
        };
        let known = [1, 2, 3];
        for (ids, sent) in [(&[1, 2, 3][..], 0), (&[1, 9, 3], 1), (&[1, 3], 1), (&[1, 2, 3, 4], 1)] {
            let mut short = map(ids, 20);
            shorten(&mut short, &RowHashes::of(&map(ids, 0)), &RowHashes::of(&map(&known, 0)));
            assert_eq!(short.stores.len(), sent);
            assert_eq!(complete(short.clone(), &map(&[], 10)), None);
            assert_eq!(complete(short, &map(&known, 10)), Some(map(ids, 20)));
        }
    }
}
