//! A shard bug in hard links.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb;
use eggs_shard_core::schema::DIRECTORY;

use super::{edit, rows};

/// Implements [`Bug::AnchorGoesEarly`](super::Bug::AnchorGoesEarly): the next purge of a link removes an
/// anchor that has no living name.
pub(super) fn count_only_names<T: Table + ?Sized>(tx: &mut Tx<'_, T>) -> Result<(), TableError> {
    for (key, _) in rows(tx, &[DIRECTORY])? {
        edit(tx, &key, |row: &mut pb::DirectoryRow| {
            if row.named_links == 0 {
                row.links = row.links.min(1);
            }
        })?;
    }
    Ok(())
}
