//! Exports: directories that the janitor mirrors to buckets, each with the instant up to which its bucket is
//! complete.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_TIERS, PATH_BYTES_MAX};
use eggs_proto::tiers::overlap;
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, Time, pb};
use pb::change_export::Change;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::machine::{RequestAbort, conflict};
use crate::validate::{PROBLEM_BYTES_MAX, STORES_MAX, counted_paths, text};
use crate::{level, schema};

/// Maximum number of exports. Each export has up to two snapshots, each at a separate instant.
const EXPORTS_MAX: usize = 64;

pub(crate) fn request(view: &dyn Table, op: &pb::ChangeExport) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_TIERS, "exports are")?;
    match &op.change {
        Some(Change::Add(export))
            if !InodeId(export.directory).is_directory() || !export.bucket.contains("://") =>
        {
            return Err(RegistryError::Malformed.with("an export needs a directory and a bucket").into());
        }
        Some(Change::Add(export) | Change::Report(export)) => {
            text("path", &export.path, PATH_BYTES_MAX)?;
            text("bucket", &export.bucket, PATH_BYTES_MAX)?;
            text("problem", &export.problem, PROBLEM_BYTES_MAX)?;
            if export.owner.len() > STORES_MAX {
                return Err(RegistryError::Malformed.with("an export names too many stores").into());
            }
            if let Some(left_out) = &export.left_out {
                let pb::LeftOut { names, links, attributes } = left_out;
                [names, links, attributes].into_iter().flatten().try_for_each(counted_paths)?;
            }
        }
        Some(Change::Remove(_)) | None => {}
    }
    Ok(log(Command::ChangeExport(op.clone())))
}

pub(crate) fn list(view: &dyn Table) -> Result<Reply, RequestAbort> {
    Ok(Reply::Exports(pb::Exports { exports: schema::exports(view)? }))
}

/// Returns the exports to show in the map. Healthy exports are left out, since each of their rounds would
/// change the map's version.
pub(crate) fn behind(view: &dyn Table) -> Result<Vec<pb::Export>, TableError> {
    let mut exports = schema::exports(view)?;
    exports.retain(|export| !export.problem.is_empty() || export.complete_at == 0);
    for export in &mut exports {
        export.left_out = None;
        export.owner.clear();
    }
    Ok(exports)
}

/// Returns the row after applying a janitor's report. A janitor that was replaced may report late.
fn reported(known: pb::Export, report: pb::Export, level: u32) -> pb::Export {
    if level < LEVEL_0_4_0 {
        let complete_at = known.complete_at.max(report.complete_at);
        return pb::Export { complete_at, problem: report.problem, ..known };
    }
    if report.complete_at < known.complete_at || report.directory != known.directory {
        return known;
    }
    pb::Export { bucket: known.bucket, ..report }
}

/// Returns the row for a new export. A copy of a cluster takes over an export by adding it again, which keeps
/// the id that the exported objects carry.
fn added(
    view: &dyn Table,
    all: &[pb::Export],
    new: pb::Export,
    now: Time,
) -> Result<pb::Export, RequestAbort> {
    let pb::Export { directory, path, bucket, .. } = new;
    let same = all.iter().find(|known| known.directory == directory && known.bucket == bucket);
    // Older replicas never take this branch, because no export row has an outcome below `LEVEL_0_4_0`.
    if let Some(foreign) = same.filter(|known| known.outcome() == pb::ExportOutcome::Foreign) {
        return Ok(pb::Export { id: foreign.id, directory, path, bucket, ..Default::default() });
    }
    let services = schema::block_services(view)?.into_iter().map(|(_, row)| row.path);
    let mut taken = all.iter().map(|export| export.bucket.clone()).chain(services);
    if let Some(taken) = taken.find(|taken| overlap(taken, &bucket)) {
        return Err(conflict(format!("the cluster writes to {taken} already")).into());
    }
    if all.len() >= EXPORTS_MAX {
        return Err(conflict(format!("there are {EXPORTS_MAX} exports already")).into());
    }
    let id = all.last().map_or(now.0, |last| now.0.max(last.id.saturating_add(1)));
    Ok(pb::Export { id, directory, path, bucket, ..Default::default() })
}

/// Applies a change, and replies with the affected export.
pub(crate) fn change(tx: &mut Tx<'_>, now: Time, op: pb::ChangeExport) -> Result<Reply, RequestAbort> {
    let all = schema::exports(tx)?;
    let level = schema::meta(tx)?.map_or(0, |meta| meta.level);
    let find = |id: u64| {
        let missing =
            || pb::Error { message: "there is no such export".to_owned(), ..RegistryError::NotFound.bare() };
        all.iter().find(|export| export.id == id).cloned().ok_or_else(missing)
    };
    let export = match op.change {
        Some(Change::Add(new)) => added(tx, &all, new, now)?,
        Some(Change::Report(report)) => reported(find(report.id)?, report, level),
        Some(Change::Remove(id)) => {
            let export = find(id)?;
            tx.delete(schema::export_key(id))?;
            let is_own = |pin: &&pb::Pin| {
                export.has_pin(pin) && (level >= LEVEL_0_4_0 || pin.directory == export.directory)
            };
            for pin in schema::pins(tx)?.iter().filter(is_own) {
                tx.delete(schema::pin_key(pin.directory, &pin.name))?;
            }
            return Ok(Reply::Exports(pb::Exports { exports: vec![export] }));
        }
        None => return Err(RegistryError::Malformed.with("no change of an export").into()),
    };
    tx.put(schema::export_key(export.id), export.encode_to_vec())?;
    Ok(Reply::Exports(pb::Exports { exports: vec![export] }))
}
