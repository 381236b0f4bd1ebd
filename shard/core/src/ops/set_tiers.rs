//! SetTiers: sets the `cloud`, `local` and `spill` policies of a directory. The janitor and writers follow
//! them.

use eggs_proto::{pb, tiers};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetTiers) -> Answer {
    let (directory, mut row) = context.directory(op.directory)?;
    let mut policies = row.policies.take().unwrap_or_default();
    tiers::change(&mut policies, op.set.unwrap_or_default(), op.unset.unwrap_or_default());
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    row.changed_at = context.changed_at();
    context.note_policies(directory, &row)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
