//! SetPolicy: sets one policy of a directory, or unsets it so that it is inherited again. History retention
//! is set with SetRetention, but 0.1.0 clients set it through this operation.

use eggs_proto::retention::{self, Word};
use eggs_proto::{ServiceError, ShardError, pb, policy};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: pb::SetPolicy) -> Answer {
    let (directory, mut row) = context.directory(op.directory)?;
    let mut policies = row.policies.take().unwrap_or_default();
    let kind = op.kind();
    let unset = op.value.is_none();
    let value = op.value.unwrap_or_default();
    policy::validate(&value).map_err(|what| ShardError::Malformed.with(what))?;
    if kind == pb::PolicyKind::PolicySnapshot && context.has_past() {
        let (set, unset) = match value.snapshot {
            Some(policy) => (retention::of_snapshot(policy), &[][..]),
            None => (pb::Kept::default(), &Word::OF_SNAPSHOT[..]),
        };
        policies.retention = retention::changed(retention::own(&policies), &set, unset, context.time, false)
            .map_err(|what| ShardError::Malformed.with(what))?;
    }
    let given = match kind {
        pb::PolicyKind::PolicyUnspecified => false,
        pb::PolicyKind::PolicySnapshot => replace(&mut policies.snapshot, value.snapshot),
        pb::PolicyKind::PolicySpan => replace(&mut policies.span, value.span),
        pb::PolicyKind::PolicyBlock => replace(&mut policies.block, value.block),
        pb::PolicyKind::PolicyStripe => replace(&mut policies.stripe, value.stripe),
    };
    // A value that lacks the policy named by `kind` is an error, not a request to unset the policy.
    if given == unset || kind == pb::PolicyKind::PolicyUnspecified {
        return Err(ShardError::Malformed.with("policy").into());
    }
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    if context.has_past() {
        row.changed_at = context.time.0;
    }
    context.note_policies(directory, &row)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}

fn replace<P>(policy: &mut Option<P>, value: Option<P>) -> bool {
    *policy = value;
    policy.is_some()
}
