//! SetQuota: limits the living contents below a directory. The quota is inherited along with the policies,
//! and [`crate::quota`] enforces it.

use eggs_proto::{pb, totals};

use crate::context::{Answer, ApplyContext, done};
use crate::{schema, tally};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetQuota) -> Answer {
    let mut quota = op.quota.unwrap_or_default();
    let (directory, mut row) = context.directory(quota.directory)?;
    if !op.sets_all {
        let before = tally::quota(&row).unwrap_or_default();
        quota.history_bytes = before.history_bytes;
        quota.parity_min = before.parity_min;
        quota.handed_at = before.handed_at;
    }
    let mut policies = row.policies.take().unwrap_or_default();
    totals::set_quota(&mut policies, quota);
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    row.changed_at = context.changed_at();
    // Clear the successor (the directory that took over this one's settings), because it lacks this new
    // setting.
    row.successor = 0;
    context.changing(directory)?.own.get_or_insert_default().quotas = tally::quota(&row).is_some().into();
    context.note_policies(directory, &row)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
