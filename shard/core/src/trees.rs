//! Placement hints for new directories, given by the shard of their parent. The rule is in
//! [`eggs_proto::balance`].

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::balance::{self, SPREAD, has_enough};
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::{InodeId, ShardId, pb, xattrs};

use crate::cluster::Cluster;
use crate::context::read_meta;

/// Returns the shard's [`balance::weight`].
///
/// # Errors
/// Fails if the state cannot be read.
pub fn weight<T: Table + ?Sized>(view: &T) -> Result<u64, TableError> {
    let view: &dyn Table = &ByRef(view);
    Ok(balance::weight(&read_meta(view)?))
}

/// Returns whether new subdirectories of this directory are spread round-robin over all shards.
pub(crate) fn spreads(directory: InodeId, row: &pb::DirectoryRow) -> bool {
    directory == InodeId::ROOT || xattrs::find(&row.xattrs, SPREAD).is_ok()
}

/// Returns the placement hint for a client that is about to create a subdirectory here. A shard whose feature
/// level is too low to create it without the coordinator gives no hint.
pub(crate) fn placing(
    view: &dyn Table,
    directory: InodeId,
    row: &pb::DirectoryRow,
    cluster: &Cluster,
) -> Result<pb::Placing, TableError> {
    let meta = read_meta(view)?;
    Ok(if meta.level < LEVEL_PAST {
        pb::Placing::Unknown
    } else if spreads(directory, row) {
        pb::Placing::Spreads
    } else {
        stays(directory.shard(), balance::weight(&meta), cluster)
    })
}

/// Returns the placement hint for new directories that are not spread round-robin over all shards.
pub(crate) fn stays(shard: ShardId, weight: u64, cluster: &Cluster) -> pb::Placing {
    // A shard whose disk is almost full accepts additions from the coordinator, but not from clients.
    if has_enough(weight, cluster.mean_weight) || cluster.full.of(shard).is_some() {
        pb::Placing::Leaves
    } else {
        pb::Placing::Stays
    }
}
