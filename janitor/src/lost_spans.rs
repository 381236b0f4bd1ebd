//! Tracks spans that have lost more blocks than their parity can replace. They are counted, logged, and shown
//! in the status (JA-3).

use std::collections::BTreeSet;

use eggs_janitor_core::SpanKey;
use eggs_janitor_core::queue::QUEUE_MAX;
use eggs_proto::InodeId;

use crate::context::JanitorContext;

/// Maximum number of files named in one log message.
const NAMED_MAX: usize = 16;
/// Maximum number of files for which the janitor looks up the other files that share their data, since repair
/// waits in the meantime.
const ASKED_MAX: usize = 256;

/// The distinct lost spans that a round has found. The set is capped at the size of the queue (JA-5).
#[derive(Debug, Default)]
pub(crate) struct LostSpans {
    all: BTreeSet<SpanKey>,
    /// Number of lost spans that are already counted by the repair task of the disk with the most lost spans.
    on_worst_disk: u64,
}

impl LostSpans {
    pub fn insert(&mut self, key: SpanKey) {
        if self.all.len() < QUEUE_MAX {
            self.all.insert(key);
        }
    }

    /// Adds the spans of an earlier round, for when this round was incomplete.
    pub fn extend(&mut self, before: &LostSpans) {
        before.all.iter().for_each(|&key| self.insert(key));
        self.note_on_worst_disk(before.on_worst_disk);
    }

    pub fn note_on_worst_disk(&mut self, spans: u64) {
        self.on_worst_disk = self.on_worst_disk.max(spans);
    }

    /// Reports the number of lost spans, and logs the new ones.
    pub async fn tell(&self, context: &JanitorContext, before: &LostSpans) {
        // The janitors of `eggsctl up` share one gauge, so apply only the difference.
        metrics::gauge!("eggs_janitor_lost_spans").increment(self.all.len() as f64 - before.all.len() as f64);
        let elsewhere = (self.all.len() as u64).saturating_sub(self.on_worst_disk);
        context.board.repair_on_the_whole(context.now(), |task| {
            (task.spans_lost, task.spans_total) = (elsewhere, elsewhere);
        });
        let (spans, files) = self.new_since(before);
        if spans > 0 {
            let borrowers = borrowers(context, &files).await;
            tracing::error!(
                spans,
                files = named(&files),
                borrowers = (!borrowers.is_empty()).then(|| named(&borrowers)),
                "spans have lost more blocks than their parity; `eggsctl verify -r / --history` lists their files"
            );
        }
    }

    /// Returns the number of lost spans that are not in `before`, and the files that they belong to.
    fn new_since(&self, before: &LostSpans) -> (usize, BTreeSet<InodeId>) {
        let new = || self.all.difference(&before.all);
        (new().count(), new().map(|key| key.file).collect())
    }
}

/// Returns the files that share data from `files`, directly or indirectly, as far as the shards reply.
async fn borrowers(context: &JanitorContext, files: &BTreeSet<InodeId>) -> BTreeSet<InodeId> {
    let mut found = BTreeSet::new();
    if !context.has_loans() {
        return found;
    }
    let mut lenders: Vec<InodeId> = files.iter().take(NAMED_MAX).copied().collect();
    for asked in 0..ASKED_MAX {
        let Some(&lender) = lenders.get(asked) else { break };
        let Ok(page) = context.upkeep.borrowers(lender, InodeId::NULL, ASKED_MAX as u32).await else { break };
        let borrowers = page.into_iter().flat_map(|page| page.borrowers).map(InodeId);
        lenders.extend(borrowers.filter(|&borrower| found.insert(borrower)));
    }
    found
}

fn named(files: &BTreeSet<InodeId>) -> String {
    let mut named = files.iter().take(NAMED_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if files.len() > NAMED_MAX {
        named.push_str(&format!(" and {} more", files.len() - NAMED_MAX));
    }
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(file: u64, offset: u64) -> SpanKey {
        SpanKey { file: InodeId(file), offset }
    }

    #[test]
    fn each_lost_span_is_counted_once() {
        let mut lost = LostSpans::default();
        [1, 1, 2, 3].into_iter().for_each(|file| lost.insert(key(file, 0)));
        let mut next = LostSpans::default();
        next.insert(key(3, 0));
        next.extend(&lost);
        assert_eq!(next.all.len(), 3, "a round that met one keeps the others");
    }

    #[test]
    fn only_new_losses_are_named_and_the_list_is_truncated() {
        let mut before = LostSpans::default();
        let mut now = LostSpans::default();
        before.insert(key(1, 0));
        now.extend(&before);
        assert_eq!(now.new_since(&before), (0, BTreeSet::new()));
        now.insert(key(1, 100));
        now.insert(key(1, 200));
        assert_eq!(now.new_since(&before), (2, [InodeId(1)].into()));
        for file in 0..100 {
            now.insert(key(file, 300));
        }
        let (spans, files) = now.new_since(&before);
        let named = named(&files);
        assert!(spans == 102 && named.ends_with("and 84 more"), "{spans} {named}");
    }
}
