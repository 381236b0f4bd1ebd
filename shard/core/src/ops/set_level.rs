//! SetLevel: raises the shard's feature level. The leader logs this once all metadata daemons support that
//! level ([`crate::level`]).

use eggs_machine::TableError;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_LOANS, LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::{InodeId, pb, policy, retention};

use super::count_spans;
use crate::context::{Answer, ApplyContext, done};
use crate::{level, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetLevel) -> Answer {
    level::known(op.level)?;
    let before = context.meta().level;
    if op.level > before {
        context.change_meta().level = op.level;
    }
    if before < LEVEL_0_4_0 && op.level >= LEVEL_0_4_0 {
        let now = context.time;
        context.change_meta().expiries_since = now.0;
    }
    let is_new = before < LEVEL_PAST && op.level >= LEVEL_PAST;
    if is_new && op.root_keep_ns != 0 && context.shard == InodeId::ROOT.shard() {
        keep(context, op.root_keep_ns)?;
    }
    if before < LEVEL_PLACEHOLDERS && op.level >= LEVEL_PLACEHOLDERS {
        count_spans::begin(context)?;
    }
    done()
}

/// Sets the initial policies of a new cluster, unless a user has already set some.
fn keep(context: &mut ApplyContext<'_, '_>, keep_ns: u64) -> Result<(), TableError> {
    let key = schema::directory_key(InodeId::ROOT);
    let Some(mut row) = schema::get::<pb::DirectoryRow, _>(&*context.tx, &key)? else { return Ok(()) };
    let mut policies = row.policies.take().unwrap_or_default();
    if policies.snapshot.is_none() && policies.retention.is_none() {
        let kept = pb::Kept { keep_ns: Some(keep_ns), ..pb::Kept::default() };
        policies.snapshot = retention::to_snapshot(&kept);
        policies.retention = Some(pb::Retention { kept: Some(kept), ..Default::default() });
        // Enable data sharing only at a feature level that supports it. A cluster created by 0.2.0 gets here
        // at level 2, and may have readers that do not support shared ranges.
        if context.meta().level >= LEVEL_LOANS {
            policy::set_share(&mut policies, Some(true));
        }
    }
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    context.put(key, &row)
}
