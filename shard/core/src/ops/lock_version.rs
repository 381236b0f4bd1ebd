//! LockVersion: puts an object lock or a legal hold on a version (SH-31, ADR 0081). The leader has already
//! asked the registry ([`crate::object_lock`]).

use eggs_proto::text::utc_minute;
use eggs_proto::{Date, InodeId, ServiceError, ShardError, Time, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;
use crate::versions::VersionEdgeRow;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LockVersion) -> Answer {
    let entry = op.entry.as_ref().ok_or_else(|| ShardError::Malformed.with("a lock without its entry"))?;
    // An object lock on one name would not stop a write through another hard link.
    if InodeId(entry.target).is_link() || InodeId(op.directory).is_anchor() {
        return Err(ShardError::Malformed.with("a file with hard links cannot be locked").into());
    }
    let (directory, mut row) = context.directory_of_versions(op.directory)?;
    let version = context.version(directory, entry)?;
    let before = version.state();
    let state = changed(before, op, context.lock_date())?;
    let is_stronger =
        state.locked_until > before.locked_until || (state.has_legal_hold && !before.has_legal_hold);
    let is_owner = !matches!(&version, VersionEdgeRow::Dead(_, row) if !row.owned);
    if is_stronger && !is_owner {
        return Err(ShardError::Malformed
            .with("the file of this version was moved or undeleted, so lock it there")
            .into());
    }
    // Releasing a legal hold needs a new visit by the garbage collector, which could not schedule one because
    // a legal hold has no expiry date.
    let is_released =
        before.has_legal_hold && !state.has_legal_hold && matches!(version, VersionEdgeRow::Dead(..));
    context.set_version_state(directory, version, state)?;
    if is_owner {
        context.note_lock(InodeId(entry.target), state)?;
    }
    if is_released && row.visit > context.time.0 {
        context.plan_visit(directory, &mut row, context.time)?;
        context.put(schema::directory_key(directory), &row)?;
    }
    done()
}

fn changed(state: pb::VersionState, op: &pb::LockVersion, now: Date) -> Result<pb::VersionState, pb::Error> {
    if state.is_marker {
        return Err(ShardError::Malformed.with("a delete marker cannot be locked"));
    }
    if op.until != 0 && op.until < state.locked_until && now.0 < state.locked_until {
        let code = ShardError::ObjectLocked;
        let until = utc_minute(Time(state.locked_until));
        let message = format!("{code}: the file is locked until {until}, and a lock cannot be shortened");
        return Err(pb::Error { message, ..code.bare() });
    }
    Ok(pb::VersionState {
        locked_until: state.locked_until.max(op.until),
        has_legal_hold: op.legal_hold.unwrap_or(state.has_legal_hold),
        ..state
    })
}
