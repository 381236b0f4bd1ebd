//! SetSharing: sets the `share` policy of a directory. Writers follow it, like the other policies on how
//! files are stored.

use eggs_proto::{pb, policy};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetSharing) -> Answer {
    let (directory, mut row) = context.directory(op.directory)?;
    let mut policies = row.policies.take().unwrap_or_default();
    policy::set_share(&mut policies, op.share);
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    row.changed_at = context.changed_at();
    // Clear the successor (the directory that took over this one's settings), because it lacks this new
    // setting.
    row.successor = 0;
    context.note_policies(directory, &row)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
