//! Turns admin operations on a shard into notes for the registry's audit log (ADR 0078).

use std::time::Duration;

use bytes::Bytes;
use eggs_daemon::registry::notes::is_recorded;
use eggs_proto::access::Caller;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::{shard_request, write_result};
use eggs_proto::retention::{LOCKED, Lifetime, Word};
use eggs_proto::text::{count, duration, size};
use eggs_proto::{ServiceError, ShardError, pb};

use super::{AnswerWithDelegations, ShardHandler};

/// The index of an operation in its `Write`, and the audit note for it.
type AdminAction = (usize, pb::NoteChange);

impl ShardHandler {
    /// Handles a request, and records any changes that an admin made with it in the audit log.
    pub(super) async fn answer_recorded(
        &self,
        request: pb::ShardRequest,
        caller: &Caller,
    ) -> Result<AnswerWithDelegations, pb::Error> {
        let acts = match &request.op {
            Some(shard_request::Op::Write(write)) if is_recorded(caller) => acts(write),
            _ => Vec::new(),
        };
        let registry = if acts.is_empty() { None } else { self.checker()? };
        let Some(registry) = registry else { return self.answer(request, caller).await };
        let handler = self.clone();
        let admin = caller.clone();
        let answering = Box::pin(async move {
            let answered = handler.answer(request, &admin).await;
            let notes = match &answered {
                Ok((Answer::Write(reply), _)) => done(acts, reply),
                _ => Vec::new(),
            };
            (answered, notes)
        });
        registry.recorded(caller, answering).await.map_err(|why| ShardError::Busy.with(why))?
    }
}

fn acts(write: &pb::Write) -> Vec<AdminAction> {
    write.ops.iter().enumerate().filter_map(|(at, op)| Some((at, note(op.op.as_ref()?)?))).collect()
}

/// Returns the notes of the operations that succeeded. Purges in the same directory share one note.
fn done(acts: Vec<AdminAction>, reply: &pb::WriteReply) -> Vec<pb::NoteChange> {
    let mut notes = Vec::<pb::NoteChange>::new();
    for (at, note) in acts {
        let result = reply.results.get(at).and_then(|result| result.result.as_ref());
        if result.is_none_or(|result| matches!(result, write_result::Result::Error(_))) {
            continue;
        }
        let is_beside = |other: &&mut pb::NoteChange| other.purged > 0 && other.directory == note.directory;
        match notes.iter_mut().find(is_beside).filter(|_| note.purged > 0) {
            Some(other) => {
                other.purged += 1;
                if other.name != note.name {
                    other.name = Bytes::new();
                }
            }
            None => notes.push(note),
        }
    }
    notes
}

/// Returns the audit note for `op`, or `None` if it is not an admin operation. The registry prepends the path
/// to `object`.
fn note(op: &Op) -> Option<pb::NoteChange> {
    let (operation, directory, object) = match op {
        Op::Purge(op) => {
            let operation = "purge".to_owned();
            let name = Bytes::copy_from_slice(&op.name);
            return Some(pb::NoteChange {
                operation,
                directory: op.directory,
                name,
                purged: 1,
                ..Default::default()
            });
        }
        Op::SetRetention(op) => ("set_retention", op.directory, format!(": {}", retention(op))),
        Op::SetPolicy(op) => ("set_policy", op.directory, format!(": {}", policy(op))),
        Op::SetSharing(op) => ("set_policy", op.directory, format!(": share={}", switch(op.share))),
        Op::SetTiers(op) => ("set_policy", op.directory, ": what moves to a bucket".to_owned()),
        Op::SetQuota(op) => ("set_quota", op.quota?.directory, limits(op.quota?)),
        Op::ReturnLoans(op) => ("return_loans", 0, count(op.loans.len() as u64, "loan", "loans")),
        Op::TrustLoans(_) => ("trust_loans", 0, "the loans of a shard".to_owned()),
        _ => return None,
    };
    Some(pb::NoteChange { operation: operation.to_owned(), directory, object, ..Default::default() })
}

fn switch(value: Option<bool>) -> &'static str {
    value.map_or("unset", |is_on| if is_on { "on" } else { "off" })
}

fn retention(op: &pb::SetRetention) -> String {
    let set = op.set.unwrap_or_default();
    let mut words = Vec::new();
    for word in Word::ALL {
        let value = match (word, word.of(&set)) {
            (Word::Keep | Word::Versions, Some(value)) if value == word.unsaid() => "all".to_owned(),
            (Word::Keep, Some(keep_ns)) => duration(Duration::from_nanos(keep_ns).as_secs()),
            (_, Some(number)) => number.to_string(),
            (_, None) if op.unset.contains(&(word as u32)) => "unset".to_owned(),
            (_, None) => continue,
        };
        words.push(format!("{}={value}", word.name()));
    }
    if set.locked.is_some() || op.unset.contains(&LOCKED) {
        words.push(format!("locked={}", switch(set.locked)));
    }
    words.extend(match op.versioning() {
        pb::VersioningChange::Unspecified => None,
        pb::VersioningChange::On => Some("versioning=on".to_owned()),
        pb::VersioningChange::Suspend => Some("versioning=suspended".to_owned()),
        pb::VersioningChange::Unset => Some("versioning=unset".to_owned()),
    });
    for word in Lifetime::ALL {
        let (named, name) = word.named_value();
        let value = match word.of(&set) {
            Some(ns) if ns == named => name.to_owned(),
            Some(ns) => duration(Duration::from_nanos(ns).as_secs()),
            None if op.unset.contains(&(word as u32)) => "unset".to_owned(),
            None => continue,
        };
        words.push(format!("{}={value}", word.name()));
    }
    if op.durable.is_some() {
        words.push(format!("durable={}", eggs_proto::policy::durable_name(op.durable())));
    }
    words.extend(op.now.then(|| "at once".to_owned()));
    words.join(", ")
}

fn policy(op: &pb::SetPolicy) -> String {
    let name = op.kind().as_str_name().trim_start_matches("POLICY_").to_ascii_lowercase();
    let Some(value) = &op.value else { return format!("{name}=unset") };
    let rules = value.span.iter().flat_map(|span| &span.rules).filter(|rule| rule.data > 0);
    match rules.map(|rule| format!("{}+{}", rule.data, rule.parity)).collect::<Vec<_>>().join(",") {
        layouts if layouts.is_empty() => name,
        layouts => format!("{name}={layouts}"),
    }
}

fn limits(quota: pb::Quota) -> String {
    let limits = [
        quota.bytes.map(size),
        quota.files.map(|files| count(files, "file", "files")),
        quota.history_bytes.map(|bytes| format!("{} of history", size(bytes))),
        quota.parity_min.map(|parity| format!("a parity of at least {parity}")),
    ];
    match limits.into_iter().flatten().collect::<Vec<_>>().join(", ") {
        limits if limits.is_empty() => ", removed".to_owned(),
        limits => format!(" to {limits}"),
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::access::Role;

    use super::*;

    macro_rules! writes_of_clients {
        (
            { $($name:ident $asker:ident $purpose:ident $on_full_disk:ident $module:ident::$function:ident $arguments:tt;)* }
            $own:tt
            $steps:tt
        ) => {
            [$(Op::$name(Default::default())),*]
        };
    }

    #[test]
    fn only_admin_operations_and_policy_changes_have_audit_notes() {
        for mut op in eggs_proto::shard_writes!(writes_of_clients) {
            if let Op::SetQuota(set) = &mut op {
                set.quota = Some(pb::Quota::default());
            }
            let is_act = op.needs().role == Role::Admin || matches!(op, Op::SetPolicy(_) | Op::SetTiers(_));
            assert_eq!(note(&op).is_some(), is_act, "{}", op.name());
        }
    }

    #[test]
    fn purges_in_one_directory_share_an_audit_note_and_refused_ones_have_none() {
        let purge = |(directory, name): (u64, &'static str)| pb::WriteOp {
            op: Some(Op::Purge(pb::Purge { directory, name: name.into(), ..Default::default() })),
        };
        let ops = [(1, "a"), (2, "b"), (2, "c"), (1, "d")].map(purge).into();
        let purged = write_result::Result::Done(pb::Done {});
        let refused = write_result::Result::Error(ShardError::NotOwned.bare());
        let result = |result| pb::WriteResult { result: Some(result), ..Default::default() };
        let results = [purged.clone(), purged.clone(), refused, purged].map(result).into();
        let notes = done(acts(&pb::Write { ops, ..Default::default() }), &pb::WriteReply { results });
        let notes =
            notes.into_iter().map(|note| (note.directory, note.name, note.purged)).collect::<Vec<_>>();
        assert_eq!(notes, [(1, Bytes::new(), 2), (2, Bytes::from("b"), 1)]);
    }
}
