//! Reads that are waiting for leadership confirmation.
//!
//! A read runs on the current state. If it accessed groups whose leadership was not confirmed, that
//! leadership is confirmed afterwards and the read runs again. A result is returned only if the execution
//! that produced it accessed nothing but confirmed groups (CS-3).

use std::collections::{BTreeMap, BTreeSet};

use crate::{Grant, GroupId, ProposeError, ReadTicket};

/// The store whose groups are read.
pub trait Readable<R> {
    /// Checks that this store still leads a group, as [`Replicas::read`](crate::Replicas::read) does.
    fn confirm(&mut self, group: GroupId) -> Result<Grant, ProposeError>;

    /// Runs a read. Returns the groups it accessed that this store leads.
    fn run(&mut self, read: &mut R) -> BTreeSet<GroupId>;

    /// Runs several reads on the same state, possibly concurrently. Returns the groups that each read
    /// accessed, in the order of `reads`.
    fn run_all(&mut self, reads: Vec<&mut R>) -> Vec<BTreeSet<GroupId>> {
        reads.into_iter().map(|read| self.run(read)).collect()
    }
}

/// A read that has completed or failed.
#[derive(Debug)]
pub struct Ended<R> {
    pub read: R,
    /// `Ok` if the result of the read's last run can be returned to the client.
    pub result: Result<(), Unconfirmed>,
}

/// The reason why the leadership needed for a read could not be confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unconfirmed {
    Busy,
    /// This store does not lead the group, or not any more.
    NotLeader(GroupId),
}

/// A pending read, and the groups whose leadership has been confirmed for it.
#[derive(Debug)]
pub struct Waiting<R> {
    read: R,
    confirmed: BTreeSet<GroupId>,
    /// The groups whose leadership is being confirmed for this read.
    asked: Vec<GroupId>,
    tickets: BTreeSet<ReadTicket>,
}

impl<R> Waiting<R> {
    pub fn new(read: R) -> Waiting<R> {
        Waiting { read, confirmed: BTreeSet::new(), asked: Vec::new(), tickets: BTreeSet::new() }
    }

    fn end(self, result: Result<(), Unconfirmed>) -> Ended<R> {
        Ended { read: self.read, result }
    }
}

/// All reads that are waiting for confirmation that this store still leads their groups.
#[derive(Debug)]
pub struct Reads<R> {
    waiting: BTreeMap<u64, Waiting<R>>,
    by_ticket: BTreeMap<ReadTicket, Vec<u64>>,
    next: u64,
}

impl<R> Default for Reads<R> {
    fn default() -> Self {
        Reads { waiting: BTreeMap::new(), by_ticket: BTreeMap::new(), next: 0 }
    }
}

impl<R> Reads<R> {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Requests the leadership confirmations that a read needs, starting with `groups`, and runs the read
    /// once it has all of them. Returns the read if it has completed or failed, or `None` if it has to wait.
    pub fn go_on(
        &mut self,
        waiting: Waiting<R>,
        groups: Vec<GroupId>,
        store: &mut impl Readable<R>,
    ) -> Option<Ended<R>> {
        self.go_on_together(vec![(waiting, groups)], store).pop()
    }

    /// Like [`Reads::go_on`], but for several reads, which the store may run concurrently.
    pub fn go_on_together(
        &mut self,
        reads: Vec<(Waiting<R>, Vec<GroupId>)>,
        store: &mut impl Readable<R>,
    ) -> Vec<Ended<R>> {
        let mut ready = Vec::new();
        let mut ended = Vec::new();
        for (waiting, groups) in reads {
            ready.extend(self.confirm(waiting, groups, store, &mut ended));
        }
        let seen = store.run_all(ready.iter_mut().map(|waiting| &mut waiting.read).collect());
        for (waiting, seen) in ready.into_iter().zip(seen) {
            let further = seen.difference(&waiting.confirmed).copied().collect();
            // The state has not changed since the read ran, so if leadership is confirmed now, the read need
            // not run again.
            let confirmed = self.confirm(waiting, further, store, &mut ended);
            ended.extend(confirmed.map(|waiting| waiting.end(Ok(()))));
        }
        ended
    }

    /// Returns the read if the leadership of all `groups` can be confirmed immediately. Otherwise the read is
    /// queued or, on failure, added to `ended`.
    fn confirm(
        &mut self,
        mut waiting: Waiting<R>,
        groups: Vec<GroupId>,
        store: &mut impl Readable<R>,
        ended: &mut Vec<Ended<R>>,
    ) -> Option<Waiting<R>> {
        let mut tickets = Vec::new();
        for group in groups {
            match store.confirm(group) {
                Ok(Grant::Now) => _ = waiting.confirmed.insert(group),
                Ok(Grant::Later(ticket)) => tickets.push((group, ticket)),
                Err(error) => {
                    let is_busy = error == ProposeError::Busy;
                    let why = if is_busy { Unconfirmed::Busy } else { Unconfirmed::NotLeader(group) };
                    ended.push(waiting.end(Err(why)));
                    return None;
                }
            }
        }
        if tickets.is_empty() {
            return Some(waiting);
        }
        self.wait(waiting, tickets);
        None
    }

    /// Queues a read until all its leadership checks (tickets) are confirmed. There is one ticket per group.
    fn wait(&mut self, mut waiting: Waiting<R>, tickets: Vec<(GroupId, ReadTicket)>) {
        let id = self.next;
        self.next += 1;
        waiting.asked = tickets.iter().map(|&(group, _)| group).collect();
        for (_, ticket) in tickets {
            waiting.tickets.insert(ticket);
            self.by_ticket.entry(ticket).or_default().push(id);
        }
        self.waiting.insert(id, waiting);
    }

    /// Removes and returns the reads that have all their leadership confirmations. The caller must
    /// [resume](Reads::go_on) them.
    pub fn confirmed(&mut self, tickets: &[ReadTicket]) -> Vec<Waiting<R>> {
        let mut ready = Vec::new();
        for ticket in tickets {
            for id in self.by_ticket.remove(ticket).unwrap_or_default() {
                let Some(waiting) = self.waiting.get_mut(&id) else { continue };
                waiting.tickets.remove(ticket);
                if waiting.tickets.is_empty()
                    && let Some(mut waiting) = self.waiting.remove(&id)
                {
                    waiting.confirmed.extend(std::mem::take(&mut waiting.asked));
                    ready.push(waiting);
                }
            }
        }
        ready
    }

    /// Removes and returns the reads for which this store's leadership could not be confirmed.
    pub fn lost(&mut self, tickets: &[ReadTicket]) -> Vec<Ended<R>> {
        let ids = tickets.iter().flat_map(|ticket| self.by_ticket.remove(ticket).unwrap_or_default());
        let lost: Vec<Waiting<R>> = ids.filter_map(|id| self.waiting.remove(&id)).collect();
        for waiting in &lost {
            // The failed read may still be registered under leadership checks (tickets) for other groups,
            // which may yet be confirmed. Remove it from those.
            for ticket in &waiting.tickets {
                if let Some(ids) = self.by_ticket.get_mut(ticket) {
                    ids.retain(|id| self.waiting.contains_key(id));
                    if ids.is_empty() {
                        self.by_ticket.remove(ticket);
                    }
                }
            }
        }
        let end = |waiting: Waiting<R>| {
            // Report one of the groups, so that the caller can give a leader hint.
            let why = waiting.asked.first().map_or(Unconfirmed::Busy, |&group| Unconfirmed::NotLeader(group));
            waiting.end(Err(why))
        };
        lost.into_iter().map(end).collect()
    }

    /// Removes and returns all waiting reads.
    pub fn take_all(&mut self) -> Vec<R> {
        self.by_ticket.clear();
        std::mem::take(&mut self.waiting).into_values().map(|waiting| waiting.read).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock store that leads some groups. Confirmations of group 2 are always deferred.
    struct MockReadStore {
        led: BTreeSet<GroupId>,
        tickets: u64,
    }

    /// A mock read that accesses one more of `groups` on each run.
    #[derive(Debug, PartialEq)]
    struct MockGroupRead {
        groups: Vec<GroupId>,
        runs: usize,
    }

    impl Readable<MockGroupRead> for MockReadStore {
        fn confirm(&mut self, group: GroupId) -> Result<Grant, ProposeError> {
            if !self.led.contains(&group) {
                return Err(ProposeError::NotLeader);
            }
            if group != GroupId(2) {
                return Ok(Grant::Now);
            }
            self.tickets += 1;
            Ok(Grant::Later(ReadTicket(self.tickets)))
        }

        fn run(&mut self, read: &mut MockGroupRead) -> BTreeSet<GroupId> {
            read.runs += 1;
            read.groups.iter().take(read.runs).copied().collect()
        }
    }

    fn store(led: &[u16]) -> MockReadStore {
        MockReadStore { led: led.iter().copied().map(GroupId).collect(), tickets: 0 }
    }

    fn read(groups: &[u16]) -> Waiting<MockGroupRead> {
        Waiting::new(MockGroupRead { groups: groups.iter().copied().map(GroupId).collect(), runs: 0 })
    }

    #[test]
    fn read_reruns_until_all_accessed_groups_are_confirmed() {
        let mut reads = Reads::default();
        let mut store = store(&[1, 2]);
        assert!(
            reads
                .go_on(read(&[1, 2]), vec![GroupId(1)], &mut store)
                .is_some_and(|ended| ended.read.runs == 1)
        );
        // This read accesses group 2 on its first run, so it has to wait for confirmation.
        let both = Waiting::new(MockGroupRead { groups: vec![GroupId(2)], runs: 0 });
        assert!(reads.go_on(both, vec![GroupId(1)], &mut store).is_none());
        assert_eq!(reads.len(), 1);
        assert!(reads.confirmed(&[ReadTicket(9)]).is_empty());
        let ready = reads.confirmed(&[ReadTicket(1)]).pop().unwrap();
        let ended = reads.go_on(ready, Vec::new(), &mut store).unwrap();
        assert_eq!((ended.result, ended.read.runs), (Ok(()), 2));
        assert!(reads.is_empty());
    }

    #[test]
    fn read_fails_when_store_is_not_leader() {
        let mut reads = Reads::default();
        let mut store = store(&[2]);
        let ended = reads.go_on(read(&[1]), vec![GroupId(1)], &mut store).unwrap();
        assert_eq!((ended.result, ended.read.runs), (Err(Unconfirmed::NotLeader(GroupId(1))), 0));
        assert!(reads.go_on(read(&[2]), vec![GroupId(2)], &mut store).is_none());
        let lost = reads.lost(&[ReadTicket(1)]);
        assert_eq!(lost[0].result, Err(Unconfirmed::NotLeader(GroupId(2))));
        assert!(reads.is_empty() && reads.by_ticket.is_empty());
    }
}
