//! Where new directories go, as the shard of their parent says. The rule is in [`eggs_proto::balance`].

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::balance::{self, SPREAD, has_enough};
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::{InodeId, ShardId, pb, xattrs};

use crate::cluster::Cluster;
use crate::context::read_meta;

/// [`balance::weight`] of the shard.
///
/// # Errors
/// The state cannot be read.
pub fn weight<T: Table + ?Sized>(view: &T) -> Result<u64, TableError> {
    let view: &dyn Table = &ByRef(view);
    Ok(balance::weight(&read_meta(view)?))
}

/// Whether new directories in this one go to all shards in turn.
pub(crate) fn spreads(directory: InodeId, row: &pb::DirectoryRow) -> bool {
    directory == InodeId::ROOT || xattrs::find(&row.xattrs, SPREAD).is_ok()
}

/// The hint for whoever is about to make a directory in this one. A group that cannot make it alone gives
/// none.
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

/// Of directories that do not spread.
pub(crate) fn stays(shard: ShardId, weight: u64, cluster: &Cluster) -> pb::Placing {
    // A shard whose disk is almost full adds what the coordinator asks for, but nothing for clients.
    if has_enough(weight, cluster.mean_weight) || cluster.full.of(shard).is_some() {
        pb::Placing::Leaves
    } else {
        pb::Placing::Stays
    }
}
