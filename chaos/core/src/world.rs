//! The simulated clients of one backing directory, and the code that their consistency rules share. The rules
//! are in `names`, `contents` and `failures`.

mod contents;
mod failures;
mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

pub use failures::{Injected, Reach};
pub use names::NameChange;

use crate::dice::{Dice, RandomDrawPurpose, fraction, hash, mix};
use crate::locks::RangeLockTable;
use crate::past::{ChangeHistories, Former, Overwritten, RecordedChange, Subject};
use crate::{Cause, ClientId, FileId, Knobs, Op, Preset, Reason};

/// The memory limit for old data that is kept after being overwritten, so that it can be shown to clients
/// with stale views (CH-4).
pub const FORMER_BYTES_MAX: usize = 256 << 20;

/// The fields of a file system request that all simulation rules need.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    pub client: ClientId,
    pub op: Op,
    /// The target file, or the directory for an operation on a name.
    pub file: FileId,
    /// The paths, relative to the root of the backing directory. A rename has two.
    pub paths: &'a [&'a Path],
    /// The current time, which is monotonic.
    pub now: Duration,
}

impl Call<'_> {
    /// Builds the record of the change that this call makes. Other clients can see the change after `delay`.
    fn change(&self, file: FileId, former: Former, delay: Duration) -> RecordedChange {
        RecordedChange { by: self.client, op: self.op, file, at: self.now, visible: self.now + delay, former }
    }
}

#[derive(Debug)]
struct SimulatedClient {
    name: String,
    knobs: Knobs,
    /// For each fault that is configured for this client, the number of calls that have matched it.
    matched: Vec<u64>,
}

/// The state of the simulation: all clients of one backing directory, and their views of it.
#[derive(Debug, Default)]
pub struct World {
    clients: Vec<SimulatedClient>,
    past: ChangeHistories,
    locks: RangeLockTable,
    dice: Dice,
    /// For each removed file, the client that removed its last name, and when.
    removed: BTreeMap<FileId, (ClientId, Duration)>,
    former_bytes_max: usize,
    /// If set, only these causes may produce stale answers or injected failures.
    causes: Option<BTreeSet<Cause>>,
    reasons: Vec<Reason>,
}

impl World {
    /// Creates a simulation without clients. If `causes` is given, only those causes can make an answer stale
    /// or fail.
    pub fn new(former_bytes_max: usize, causes: Option<BTreeSet<Cause>>) -> World {
        World { former_bytes_max, causes, ..World::default() }
    }

    /// Returns the id that the client with this name has, or would get if it joined next. Returns `None` if
    /// there are too many clients.
    pub fn id_for(&self, name: &str) -> Option<ClientId> {
        let known = self.clients().find(|&client| self.name(client) == name);
        known.or_else(|| Some(ClientId(u16::try_from(self.clients.len() + 1).ok()? - 1)))
    }

    /// Adds a client, or updates the fault-injection settings of an existing client with that name. Returns
    /// `None` if there are too many clients.
    pub fn join(&mut self, name: &str, knobs: Knobs) -> Option<ClientId> {
        let client = self.id_for(name)?;
        if usize::from(client.0) == self.clients.len() {
            self.clients.push(SimulatedClient {
                name: name.to_owned(),
                knobs: knobs.clone(),
                matched: Vec::new(),
            });
        }
        self.set(client, knobs);
        Some(client)
    }

    /// Changes the fault-injection settings of a client, and resets the call counters of its faults. Data
    /// that is already cached or delayed keeps its expiry time.
    pub fn set(&mut self, client: ClientId, knobs: Knobs) {
        let client = &mut self.clients[usize::from(client.0)];
        (client.matched, client.knobs) = (vec![0; knobs.faults.len()], knobs);
    }

    pub fn clients(&self) -> impl Iterator<Item = ClientId> + use<> {
        (0..self.clients.len() as u16).map(ClientId)
    }

    pub fn name(&self, client: ClientId) -> &str {
        &self.clients[usize::from(client.0)].name
    }

    pub fn knobs(&self, client: ClientId) -> &Knobs {
        &self.clients[usize::from(client.0)].knobs
    }

    /// Brings all clients' views up to date with the backing directory, by discarding all cached and delayed
    /// state.
    pub fn settle(&mut self) {
        self.past = ChangeHistories::default();
    }

    /// Removes and returns the explanations of why answers differed from a local disk's, as collected since
    /// the last call (CH-3).
    pub fn reasons(&mut self) -> Vec<Reason> {
        std::mem::take(&mut self.reasons)
    }

    /// Puts explanations that `reasons` returned earlier back into the list, ahead of any that were added
    /// since.
    pub fn restore_reasons(&mut self, reasons: Vec<Reason>) {
        self.reasons.splice(..0, reasons);
    }

    /// Forgets the changes that all clients see. Returns the time of the oldest remaining change.
    pub fn expire(&mut self, now: Duration) -> Option<Duration> {
        self.past.expire(now);
        self.past.oldest()
    }

    /// Discards the simulation state of a file whose last name has been removed.
    pub fn forget(&mut self, file: FileId) {
        self.removed.remove(&file);
        self.dice.forget(file);
    }

    /// Returns the memory that the recorded changes use, in bytes.
    pub fn former_bytes(&self) -> usize {
        self.past.bytes()
    }

    /// Returns how long a request is delayed before it is handled.
    pub fn latency(&mut self, call: &Call<'_>) -> Duration {
        self.time(call, call.file, RandomDrawPurpose::Latency, self.knobs(call.client).latency)
    }

    fn is_covered(&self, call: &Call<'_>) -> bool {
        let only = &self.knobs(call.client).only;
        only.is_empty() || only.iter().any(|glob| call.paths.iter().any(|path| glob.covers(path)))
    }

    /// Returns the preset whose rules apply to this call. No rules apply to paths outside the client's `only`
    /// list.
    fn preset(&self, call: &Call<'_>) -> Preset {
        if self.is_covered(call) { self.knobs(call.client).preset } else { Preset::None }
    }

    /// Returns the actual duration for a delay or TTL that is configured as `knob`.
    fn time(
        &mut self,
        call: &Call<'_>,
        file: FileId,
        purpose: RandomDrawPurpose,
        knob: Duration,
    ) -> Duration {
        let &Knobs { seed, draws, .. } = self.knobs(call.client);
        match (knob.is_zero() || !self.is_covered(call), draws) {
            (true, _) => Duration::ZERO,
            (false, false) => knob,
            (false, true) => {
                knob.mul_f64(fraction(self.dice.throw(seed, call.client, call.op, file, purpose)))
            }
        }
    }

    /// Simulates the client asking the server about an item (`subject`), unless the client has that item
    /// cached. Returns whether the client saw a new change.
    fn revalidate(&mut self, call: &Call<'_>, subject: &Subject, ttl: Duration) -> bool {
        if self.is_covered(call) && !self.past.of(subject.clone()).cached_for(call.client, call.now).is_zero()
        {
            return false;
        }
        let until = call.now + self.time(call, subject.0, RandomDrawPurpose::Cache, ttl);
        let history = self.past.of(subject.clone());
        history.cache(call.client, until);
        history.fetch(call.client, call.now)
    }

    /// Records a change, and evicts the oldest changes if the memory limit is exceeded (CH-4).
    fn record(&mut self, subject: Subject, change: RecordedChange, overwritten: Overwritten) {
        self.past.record(subject, change, overwritten);
        let mut early = 0;
        while self.past.bytes() > self.former_bytes_max {
            self.past.drop_oldest();
            early += 1;
        }
        if early > 0 {
            self.remark(format!(
                "the buffer for overwritten data is full: the oldest changes ({early}) become visible early"
            ));
        }
    }

    /// Records why an answer differs from what a local disk would return. Returns false if this cause of
    /// differences is turned off, in which case the caller must give the local disk's answer.
    fn explain(&mut self, call: &Call<'_>, kind: &str, about: u64, text: String) -> bool {
        // Drop twelve bits, so that JSON readers can represent the value exactly.
        let cause = Cause(mix(hash(call.client.0.into(), kind.as_bytes()), about) >> 12);
        let is_on = self.causes.as_ref().is_none_or(|causes| causes.contains(&cause));
        if is_on {
            self.reasons.push(Reason { text, cause: Some(cause) });
        }
        is_on
    }

    /// Records an explanation for the trace that cannot be turned off as a cause, because it follows from
    /// another cause or from a limit.
    pub fn remark(&mut self, text: String) {
        self.reasons.push(Reason { text, cause: None });
    }

    /// Describes why a client has not seen a change, for example `a made it 212 ms ago (missing name cached
    /// for 1288 ms more)`.
    fn describe_staleness(
        &mut self,
        call: &Call<'_>,
        subject: &Subject,
        change: &RecordedChange,
        did: &str,
        cached: &str,
    ) -> String {
        let cached_for = self.past.of(subject.clone()).cached_for(call.client, call.now);
        let delayed_for = change.visible.saturating_sub(call.now);
        let why = if delayed_for.is_zero() {
            format!("{cached} cached for {} ms more", cached_for.as_millis())
        } else if self.knobs(change.by).preset.is_nfs() && !change.op.changes_names() {
            "not closed or synced yet".to_owned()
        } else {
            format!("delayed for {} ms more", delayed_for.as_millis())
        };
        format!(
            "{} {did} {} ms ago ({why})",
            self.name(change.by),
            call.now.saturating_sub(change.at).as_millis()
        )
    }
}
