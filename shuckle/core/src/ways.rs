//! The current and former ancestor directories of each access area, called the area's *way* (ADR 0075).
//!
//! Only shards know where a directory is. The I/O shell asks them and stores the result in the area's row, so
//! that issuing an access token needs no shard. The list only grows, because snapshots are read through the
//! directories that an area used to be in.

use std::collections::BTreeSet;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_0_4_0, PASS_WAYS_MAX, WAY_MAX};
use eggs_proto::pass::Pass;
use eggs_proto::{InodeId, Message, pb};
use pb::AreaState;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::machine::RequestAbort;
use crate::{level, schema};

/// Returns the ancestor directories for an access token with these grants, in ascending order.
pub(crate) fn of_grants(view: &dyn Table, grants: &[pb::Grant]) -> Result<Vec<u64>, TableError> {
    let mut ways = BTreeSet::new();
    for area in areas_of(view, grants)? {
        // Leave out the area's top directory until its tree is marked as an access area, because it would be
        // listed as empty.
        let top = (area.state() == AreaState::Marked).then_some(area.directory);
        let above = area.way.iter().copied().filter(|directory| *directory != area.directory);
        for directory in [InodeId::ROOT.0].into_iter().chain(top).chain(above) {
            if ways.len() < PASS_WAYS_MAX {
                ways.insert(directory);
            }
        }
    }
    Ok(ways.into_iter().collect())
}

fn areas_of(view: &dyn Table, grants: &[pb::Grant]) -> Result<Vec<pb::Area>, TableError> {
    grants.iter().filter_map(|grant| schema::area(view, grant.area).transpose()).collect()
}

/// Returns the access areas whose ancestors are included in an access token.
///
/// # Errors
/// If the table cannot be read.
pub fn of_pass(view: &dyn Table, pass: &Pass) -> Result<Vec<pb::Area>, TableError> {
    if pass.ways.is_empty() { Ok(Vec::new()) } else { areas_of(view, &pass.grants) }
}

/// Returns the access areas whose stored list of ancestor directories does not reach their current top
/// directory.
///
/// # Errors
/// If the table cannot be read.
pub fn missing(view: &dyn Table) -> Result<Vec<pb::Area>, TableError> {
    if schema::meta(view)?.is_none_or(|meta| meta.level < LEVEL_0_4_0) {
        return Ok(Vec::new());
    }
    let mut areas = schema::areas(view)?;
    areas.retain(|area| area.state() != AreaState::Clearing && !area.way.contains(&area.directory));
    Ok(areas)
}

/// Returns the update to log for an access area whose ancestor directories the shards report as `way`, or
/// `None` if its row already lists all of them.
pub fn growth(area: &pb::Area, way: Vec<u64>) -> Option<pb::Area> {
    let is_known = way.iter().all(|directory| area.way.contains(directory));
    (!is_known).then(|| pb::Area { number: area.number, way, ..Default::default() })
}

/// Builds the command that stores the results of [`growth`].
pub fn command(areas: Vec<pb::Area>) -> pb::RegistryCommand {
    pb::RegistryCommand { command: Some(Command::SetWays(pb::AreaList { areas })), ..Default::default() }
}

/// Prepends the newly found ancestor directories to each access area's stored list. If the result is too
/// long, the oldest directories are dropped.
pub(crate) fn set(tx: &mut Tx<'_>, op: pb::AreaList) -> Result<Reply, RequestAbort> {
    level::meta_at_level_0_4_0(tx)?;
    for pb::Area { number, mut way, .. } in op.areas {
        let Some(mut area) = schema::area(tx, number)? else { continue };
        area.way.retain(|directory| !way.contains(directory));
        way.append(&mut area.way);
        way.truncate(WAY_MAX);
        tx.put(schema::area_key(number), pb::Area { way, ..area }.encode_to_vec())?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use pb::UserRole;

    use super::*;
    use crate::grants::tests::{directory, grant, pass};
    use crate::machine::tests::apply;
    use crate::user_groups::tests::lab;

    /// Returns whether something was logged.
    fn climb(table: &mut MemoryTable, way: &[u64]) -> bool {
        let area = schema::area(table, 1).unwrap().unwrap();
        let grown = growth(&area, way.iter().copied().map(directory).collect());
        grown.map(|area| apply(table, 6, command(vec![area]).command.unwrap())).is_some()
    }

    #[test]
    fn access_token_includes_current_and_former_ancestors_of_granted_directories() {
        let mut table = lab();
        assert!(pass(&table, "ann").ways.is_empty());
        grant(&mut table, "ann", 5, UserRole::Writer);
        assert_eq!(missing(&table).unwrap().len(), 1);
        assert!(climb(&mut table, &[5, 2, 0]));
        assert_eq!(missing(&table).unwrap(), []);
        assert_eq!(pass(&table, "ann").ways, [0, 2].map(directory));
        let marked = pb::FinishArea { number: 1, done: AreaState::Marking.into(), ..Default::default() };
        apply(&mut table, 6, Command::FinishArea(marked));
        assert!(climb(&mut table, &[5, 3, 0]));
        assert!(!climb(&mut table, &[5, 3, 0]));
        assert_eq!(pass(&table, "ann").ways, [0, 2, 3, 5].map(directory));
        grant(&mut table, "ann", 0, UserRole::Reader);
        assert!(pass(&table, "ann").ways.is_empty());
    }
}
