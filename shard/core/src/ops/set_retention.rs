//! SetRetention: sets how long the history, versions and files of a directory are kept, and the policy
//! `durable`. Settings that the request does not name are left unchanged.

use eggs_proto::pb::VersioningChange;
use eggs_proto::retention::{self, LOCKED, Lifetime, Word};
use eggs_proto::versions::LOCK_NEEDS_VERSIONING;
use eggs_proto::{ServiceError, ShardError, Time, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetRetention) -> Answer {
    let (directory, mut row) = context.directory(op.directory)?;
    let malformed = |what: String| ShardError::Malformed.with(what);
    let set = op.set.unwrap_or_default();
    retention::validate(&set).map_err(malformed)?;
    let lifetimes = op.unset.iter().filter_map(|&number| Lifetime::from_number(number)).collect::<Vec<_>>();
    let words =
        op.unset.iter().filter(|&&number| number != LOCKED && Lifetime::from_number(number).is_none());
    let unset = words.map(|&number| Word::from_number(number)).collect::<Option<Vec<Word>>>();
    let unset = unset.ok_or_else(|| malformed("a word of the policy".to_owned()))?;
    let mut policies = row.policies.take().unwrap_or_default();
    // Read the directory's previous retention. A policy that was stored by 0.1.0 counts as having retained
    // all history until now.
    let mut own = retention::own(&policies);
    if let Some(kept) = own.as_mut().and_then(|own| own.kept.as_mut()) {
        kept.locked.take_if(|_| op.unset.contains(&LOCKED));
    }
    let own =
        retention::changed_with(own, &set, (&unset, &lifetimes), context.time, op.now).map_err(malformed)?;
    let mut own = own.unwrap_or_default();
    if let Some(durable) = op.durable {
        own.set_durable(durable.try_into().map_err(|_| malformed("the policy durable".to_owned()))?);
    }
    policies.retention = with_versioning(own, op, context.time).map_err(malformed)?;
    let kept = policies.retention.as_ref().and_then(|retention| retention.kept).unwrap_or_default();
    policies.snapshot = retention::to_snapshot(&kept);
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    row.changed_at = context.changed_at();
    // Clear the successor (the directory that took over this one's settings), because it lacks this new
    // setting.
    row.successor = 0;
    context.note_policies(directory, &row)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}

/// Changes `versioning` in a policy whose other settings have already been changed. A directory with
/// `object-lock` turns versioning on in its own policy, so that no change in an ancestor can turn it off.
fn with_versioning(
    mut own: pb::Retention,
    op: &pb::SetRetention,
    now: Time,
) -> Result<Option<pb::Retention>, String> {
    let asked = VersioningChange::try_from(op.versioning).map_err(|_| "a change of versioning".to_owned())?;
    let change = match (own.kept.and_then(|kept| kept.object_lock_ns), asked) {
        (None, _) => asked,
        (Some(_), VersioningChange::Unspecified | VersioningChange::On) => VersioningChange::On,
        (Some(_), _) => return Err(LOCK_NEEDS_VERSIONING.to_owned()),
    };
    if !op.versioning_changes.is_empty() {
        own.versioning = pb::Versioning::taken_over(own.versioning.take(), &op.versioning_changes, now)?;
    }
    own.versioning = pb::Versioning::changed(own.versioning.take(), change, now, op.now)?;
    Ok((own != pb::Retention::default()).then_some(own))
}
