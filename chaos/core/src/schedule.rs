//! The request order of a recorded run. Decides which request is next in a replay, and detects when a program
//! deviates from that order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::{Asked, FileId, Op};

/// During a replay, a program may take twice the recorded time for its next request, plus this much. A busy
/// machine needs this slack.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The requests of a trace, and the position of the replay. Clones share the requests, of which there may be
/// millions.
#[derive(Debug, Clone, Default)]
pub struct Schedule {
    turns: Arc<Vec<(Asked, Duration)>>,
    /// The number of requests that have yet to be replayed, by client, operation and file.
    left: BTreeMap<(String, Op, FileId), usize>,
    paths: Arc<BTreeSet<String>>,
    taken: usize,
    last: Duration,
}

impl Schedule {
    /// Adds a request at the end, with its recorded time.
    pub fn push(&mut self, asked: Asked, time: Duration) {
        *self.left.entry(kind(&asked)).or_default() += 1;
        Arc::make_mut(&mut self.paths).insert(asked.path.clone());
        Arc::make_mut(&mut self.turns).push((asked, time));
    }

    /// Returns whether the rest of the trace contains a request with the same client, operation and file as
    /// `asked`.
    pub fn expects(&self, asked: &Asked) -> bool {
        self.left.get(&kind(asked)).is_some_and(|left| *left > 0)
    }

    /// Returns whether `asked` is the next request in the recorded order. A path that appears nowhere in the
    /// trace is assumed to be a randomly generated name, and matches any path.
    pub fn is_next(&self, asked: &Asked) -> bool {
        self.next().is_some_and(|next| {
            (&next.client, next.op, next.file) == (&asked.client, asked.op, asked.file)
                && (next.path == asked.path || !self.paths.contains(&asked.path))
        })
    }

    pub fn next(&self) -> Option<&Asked> {
        self.turns.get(self.taken).map(|(asked, _)| asked)
    }

    /// Returns the recorded time of the next request, or the time of the last request if all have been
    /// replayed.
    pub fn time(&self) -> Duration {
        self.turns.get(self.taken).map_or(self.last, |(_, time)| *time)
    }

    /// Marks the next recorded request as replayed, and moves on to the following one.
    pub fn advance(&mut self) {
        let Some((asked, time)) = self.turns.get(self.taken) else { return };
        self.left.entry(kind(asked)).and_modify(|left| *left -= 1);
        (self.taken, self.last) = (self.taken + 1, *time);
    }

    /// Returns whether the program has made all recorded requests. Remaining `release` requests are ignored,
    /// because a run may end before the kernel sends them.
    pub fn is_over(&self) -> bool {
        self.turns[self.taken..].iter().all(|(asked, _)| asked.op == Op::Release)
    }

    /// Returns how many of the recorded requests have been replayed.
    pub fn taken(&self) -> usize {
        self.taken
    }

    /// Returns how long a replay delays out-of-order requests while it waits for the next recorded request.
    pub fn patience(&self) -> Duration {
        TIMEOUT + 2 * self.time().saturating_sub(self.last)
    }
}

fn kind(asked: &Asked) -> (String, Op, FileId) {
    (asked.client.clone(), asked.op, asked.file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup(client: &str, path: &str) -> Asked {
        Asked { client: client.into(), op: Op::Lookup, file: FileId::ROOT, path: path.into() }
    }

    #[test]
    fn requests_replay_in_order_and_random_names_match_recorded_ones() {
        let mut schedule = Schedule::default();
        for (seconds, asked) in [(1, lookup("a", "tmp123")), (4, lookup("b", "f"))] {
            schedule.push(asked, Duration::from_secs(seconds));
        }
        assert!(schedule.expects(&lookup("b", "f")) && !schedule.is_next(&lookup("b", "f")));
        assert!(schedule.is_next(&lookup("a", "tmp456")) && !schedule.is_next(&lookup("a", "f")));
        schedule.advance();
        assert!(!schedule.expects(&lookup("a", "tmp123")) && schedule.is_next(&lookup("b", "f")));
        assert_eq!((schedule.time().as_secs(), schedule.patience().as_secs()), (4, 11));
    }
}
