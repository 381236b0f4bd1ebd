//! A client's view of a file's attributes and contents, and how opens, closes and locks affect it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Call, World};
use crate::dice::RandomDrawPurpose;
use crate::past::{CachedPart, Former, Overwritten, RecordedChange};
use crate::{Attributes, FileId, Lock, Op, Preset};

/// A file has at most this many locks.
const LOCKS_MAX: usize = 10_000;

impl World {
    /// Returns the attributes of the call's file as the client sees them.
    pub fn stat(&mut self, call: &Call<'_>, truth: Attributes) -> Attributes {
        let Some((change, seen)) = self.behind(call, &truth).filter(|(_, seen)| *seen != truth) else {
            return truth;
        };
        let answer = if seen.size == truth.size || truth.is_directory() {
            "the former attributes".to_owned()
        } else {
            format!("size {} instead of {}", seen.size, truth.size)
        };
        if self.stays_behind(call, &change, &answer, "attributes") { seen } else { truth }
    }

    /// Returns the bytes that the client sees when it reads `size` bytes at `offset`. `truth` holds the
    /// current bytes of that range in the backing directory.
    pub fn read(
        &mut self,
        call: &Call<'_>,
        attributes: &Attributes,
        offset: u64,
        size: usize,
        truth: Vec<u8>,
    ) -> Vec<u8> {
        let Some((change, former)) = self.behind(call, attributes) else { return truth };
        let mut seen = truth.clone();
        seen.resize(former.size.saturating_sub(offset).min(size as u64) as usize, 0);
        self.past.of((call.file, CachedPart::File)).undo(call.client, offset, &mut seen);
        let answer = if seen.len() == truth.len() {
            "the former bytes".to_owned()
        } else {
            format!("{} former bytes instead of {}", seen.len(), truth.len())
        };
        if seen != truth && self.stays_behind(call, &change, &answer, "contents") { seen } else { truth }
    }

    /// Returns the offset at which an append is written. NFS has no append operation, so its client writes at
    /// the last end of file that it knows.
    pub fn end(&mut self, call: &Call<'_>, truth: &Attributes) -> u64 {
        if self.preset(call).is_nfs()
            && let Some((change, seen)) = self.behind(call, truth).filter(|(_, seen)| seen.size != truth.size)
            && self.stays_behind(
                call,
                &change,
                &format!("appended at {} instead of {}", seen.size, truth.size),
                "size",
            )
        {
            return seen.size;
        }
        truth.size
    }

    /// Returns whether [`World::file_changed`] needs the `size` bytes that a call is about to overwrite.
    pub fn wants_former(&self, call: &Call<'_>, size: u64) -> bool {
        self.may_be_missed(call) && size <= self.former_bytes_max as u64
    }

    /// Records that a call has changed the attributes or contents of its file. If `overwritten` is `None`,
    /// all clients see the change immediately.
    pub fn file_changed(&mut self, call: &Call<'_>, former: Attributes, overwritten: Option<Overwritten>) {
        if !self.may_be_missed(call) {
            return;
        }
        let subject = (call.file, CachedPart::File);
        let Some(overwritten) = overwritten else {
            self.past.reveal(subject, self.clients());
            return self.remark(
                "the previous contents cannot be kept: changes to this file become visible early".to_owned(),
            );
        };
        let delay = self.time(call, call.file, RandomDrawPurpose::Delay, self.write_delay(call));
        self.record(subject, call.change(call.file, Former::File(former), delay), overwritten);
        if call.op != Op::Write {
            self.flush(call);
        }
    }

    /// Handles the opening of the call's file or directory. With close-to-open consistency, the client asks
    /// the server whether the file has changed.
    pub fn opened(&mut self, call: &Call<'_>, truth: &Attributes) {
        let preset = self.preset(call);
        if preset.is_nfs() && preset != Preset::NfsNocto {
            self.refresh(call);
            if truth.is_directory() {
                self.refresh_directory(call, call.file);
            }
        }
        self.behind(call, truth);
    }

    /// Simulates the client sending its buffered writes to the server, as NFS does at a close, at an fsync,
    /// and around locks.
    pub fn flush(&mut self, call: &Call<'_>) {
        if self.knobs(call.client).preset.is_nfs() {
            self.past.of((call.file, CachedPart::File)).flush(call.client, call.now);
        }
    }

    /// Returns a lock that prevents the client from getting `wanted`, if there is one.
    pub fn conflict(&mut self, call: &Call<'_>, wanted: Lock) -> Option<Lock> {
        let is_unknown = |held: &Lock| self.is_lock_unknown(call, held, &wanted);
        let held = self.locks.conflicts(call.file, wanted).min_by_key(is_unknown)?;
        let text = format!("free, but {} holds it (locks are per client)", self.name(held.client));
        if is_unknown(&held) && self.explain(call, "lock", call.file.0, text) { None } else { Some(held) }
    }

    /// Returns whether the client that requests `wanted` cannot see `held`, because locks are per client.
    fn is_lock_unknown(&self, call: &Call<'_>, held: &Lock, wanted: &Lock) -> bool {
        let is_local = |client| self.knobs(client).preset == Preset::NfsNolock && self.is_covered(call);
        held.client != wanted.client && (is_local(held.client) || is_local(wanted.client))
    }

    /// Returns whether `wanted` would wait for an owner that in turn waits for the caller, directly or
    /// through other owners. `waiting` has the requests that already wait.
    pub fn would_deadlock(&self, call: &Call<'_>, wanted: Lock, waiting: &[(FileId, Lock)]) -> bool {
        let mut requests = vec![(call.file, wanted)];
        let mut seen = BTreeSet::new();
        while let Some((file, request)) = requests.pop() {
            for held in self.locks.conflicts(file, request) {
                if self.is_lock_unknown(call, &held, &request) || !seen.insert(held.owner) {
                    continue;
                }
                if held.owner == wanted.owner {
                    return true;
                }
                requests.extend(waiting.iter().filter(|(_, lock)| lock.owner == held.owner));
            }
        }
        false
    }

    /// Releases the lock that the owner of `wanted` could not convert. Unlike [`World::unlock`], this does
    /// not make the client's writes visible.
    pub fn give_up_lock(&mut self, call: &Call<'_>, wanted: Lock) {
        self.locks.clear(call.file, wanted);
    }

    /// Grants the client a lock, for which [`World::conflict`] must have found no conflict. Returns false if
    /// the file has too many locks.
    pub fn lock(&mut self, call: &Call<'_>, lock: Lock) -> bool {
        let is_below_limit = self.locks.on(call.file).len() < LOCKS_MAX;
        if is_below_limit {
            self.locks.set(call.file, lock);
            self.flush(call);
            if self.preset(call).is_nfs() {
                self.refresh(call);
            }
        }
        is_below_limit
    }

    /// Unlocks a range for its owner.
    pub fn unlock(&mut self, call: &Call<'_>, range: Lock) {
        self.flush(call);
        self.locks.clear(call.file, range);
    }

    /// Handles the close of a descriptor or the release of an open file, by releasing the locks that `ends`
    /// selects.
    pub fn closed(&mut self, call: &Call<'_>, ends: impl Fn(&Lock) -> bool) {
        self.flush(call);
        self.locks.remove(call.file, ends);
    }

    fn refresh(&mut self, call: &Call<'_>) {
        self.past.of((call.file, CachedPart::File)).cache(call.client, Duration::ZERO);
    }

    fn write_delay(&self, call: &Call<'_>) -> Duration {
        if self.is_covered(call) { self.knobs(call.client).write_delay } else { Duration::ZERO }
    }

    /// Returns whether another client might not see this call's change to its file immediately.
    fn may_be_missed(&self, call: &Call<'_>) -> bool {
        let is_watched = self.past.is_watched(&(call.file, CachedPart::File), call.client, call.now);
        self.clients.len() > 1 && (is_watched || !self.write_delay(call).is_zero())
    }

    /// Revalidates the call's file. Returns the first change that the client has not seen, and the attributes
    /// before that change.
    fn behind(&mut self, call: &Call<'_>, truth: &Attributes) -> Option<(RecordedChange, Attributes)> {
        let knobs = self.knobs(call.client);
        let subject = (call.file, CachedPart::File);
        let ttl = if truth.is_directory() { knobs.directory_ttl } else { knobs.file_ttl };
        // A program that sees a directory's timestamp change may expect a fresh listing.
        if self.revalidate(call, &subject, ttl) && truth.is_directory() {
            self.refresh_directory(call, call.file);
        }
        let change = self.past.of(subject).unseen(call.client)?;
        let Former::File(seen) = change.former else { return None };
        Some((change, seen))
    }

    /// Records why the client gets a stale answer, and returns true. If that cause of staleness is turned
    /// off, brings the client's view up to date instead.
    fn stays_behind(&mut self, call: &Call<'_>, change: &RecordedChange, answer: &str, cached: &str) -> bool {
        let did = match change.op {
            Op::Write => "wrote to it".to_owned(),
            Op::Truncate => "truncated it".to_owned(),
            op => format!("changed it by {op}"),
        };
        let subject = (call.file, CachedPart::File);
        let story = self.describe_staleness(call, &subject, change, &did, cached);
        let is_on = self.explain(call, "file", call.file.0, format!("{answer}, but {story}"));
        if !is_on {
            self.past.of(subject).catch_up(call.client);
        }
        is_on
    }
}
