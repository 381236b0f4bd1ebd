//! SetRetention: how long the past of a directory is kept. Words that are not named stay as they are.

use eggs_machine::Table;
use eggs_proto::retention::{self, LOCKED, Word};
use eggs_proto::{ServiceError, ShardError, pb};

use crate::context::{Answer, Context, done};
use crate::schema;

pub(crate) fn apply<T: Table + ?Sized>(context: &mut Context<'_, '_, T>, op: &pb::SetRetention) -> Answer {
    let (directory, mut row) = context.directory(op.directory)?;
    let malformed = |what: String| ShardError::Malformed.with(what);
    let set = op.set.unwrap_or_default();
    retention::validate(&set).map_err(malformed)?;
    let words = op.unset.iter().filter(|&&number| number != LOCKED);
    let unset = words.map(|&number| Word::from_number(number)).collect::<Option<Vec<Word>>>();
    let unset = unset.ok_or_else(|| malformed("a word of the policy".to_owned()))?;
    let mut policies = row.policies.take().unwrap_or_default();
    // A directory whose policy 0.1.0 has stored kept everything until now.
    let mut own = retention::own(&policies);
    if let Some(kept) = own.as_mut().and_then(|own| own.kept.as_mut()) {
        kept.locked.take_if(|_| op.unset.contains(&LOCKED));
    }
    policies.retention = retention::changed(own, &set, &unset, context.time, op.now).map_err(malformed)?;
    let kept = policies.retention.as_ref().and_then(|retention| retention.kept).unwrap_or_default();
    policies.snapshot = retention::to_snapshot(&kept);
    row.policies = (policies != pb::Policies::default()).then_some(policies);
    row.changed_at = context.changed_at();
    // No successor has this setting.
    row.successor = 0;
    context.note_policies(directory, &row)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
