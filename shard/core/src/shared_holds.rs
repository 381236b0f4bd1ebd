//! Shared holds: what a leader remembers of the readers that answer from their own memory (HO-9 to HO-12, ADR
//! 0063).
//!
//! Only a reader's lease is a row (`leases/readers`). Renewals, holds and recalls are here, and go when the
//! leader changes. [`changes`] says which directories a command may change, `flights` has the commands that
//! are not applied yet, and `readers` the holds of one shard.
//!
//! A shell calls [`SharedHolds`] like this. `now` is the time of a steady clock, since any beginning.
//!
//! | when | calls |
//! |---|---|
//! | the role in a shard changes | `forget` |
//! | the store leads a shard, at the latest before the calls below | `lead` |
//! | a command has effects | `apply` |
//! | before a confirmed read of the present | `applied_all` if that is so, then `grant` if the request has a `Share` |
//! | after that read, on the same state | `add_homes` |
//! | `AwaitRecall`, once the leader is confirmed | `renew`, then `recalls` after the wait |
//! | between preparing and proposing a client's write | `admit`, then `landed` if it is seen to be applied |
//! | at `next` | `due`, and `expiry` just before proposing |
//! | after each of these | `take_wakes` |

pub mod changes;
mod flights;
mod homes;
mod readers;

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::table::scan;
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::access::Role;
use eggs_proto::lease::SHARE_MAX;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::{InodeId, ShardError, ShardId, pb};
use flights::Flights;
pub use homes::{Homes, home};
use readers::Readers;

use crate::context::local_directory;
use crate::leases::Effect;
use crate::rights::Rights;
use crate::schema::{self, Key};

/// The longest that a leader keeps a write that waits for readers. Then it answers `Busy`, before callers
/// take it for silent.
pub const WRITE_WAIT_MAX: Duration = Duration::from_millis(500);
/// The holds of all readers on the shards that one store leads. Each takes about 100 bytes.
pub const HOLDS_MAX: usize = 1 << 20;
/// How often a leader with readers looks for leases that have run out. No writer waits for that.
const SWEEP: Duration = Duration::from_secs(1);
/// After this time a write is prepared again that cannot be judged yet.
const RETRY: Duration = Duration::from_millis(20);

/// The shared holds of all shards that a store leads.
#[derive(Debug, Default)]
pub struct SharedHolds {
    led: BTreeMap<ShardId, Led>,
    wakes: Vec<Wake>,
    sweep_at: Option<Duration>,
}

#[derive(Debug)]
struct Led {
    readers: Readers,
    flights: Flights,
}

/// A request that the shell keeps, and that should go on now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wake {
    /// The `AwaitRecall` of this lease.
    Reader(ShardId, u64),
    /// The writes that wait for readers of this shard.
    Writers(ShardId),
}

/// What becomes of a command that is prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Propose it in the order of admission, before its shard is read again. Its directories are not granted
    /// until it has landed.
    Propose(Flight),
    /// Log nothing. Prepare it again at [`Wake::Writers`], or at this time.
    Wait(Duration),
}

/// Names a command that was admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flight {
    shard: ShardId,
    session: u64,
    number: u64,
}

impl SharedHolds {
    /// Begins to lead a shard, unless that has been done since the last [`SharedHolds::forget`]. `entropy`
    /// gives a random number.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn lead(
        &mut self,
        shard: ShardId,
        view: &dyn Table,
        entropy: impl FnOnce() -> u64,
        now: Duration,
    ) -> Result<(), TableError> {
        if self.led.contains_key(&shard) {
            return Ok(());
        }
        let mut readers = Readers::new(shard, entropy().max(1), now);
        scan(view, &[schema::LEASE], &[schema::LEASE + 1], |key, value| {
            let row: pb::LeaseRow = schema::decode(value.clone())?;
            if let Some(Key::Lease(lease)) = Key::parse(key).filter(|_| row.reader_token != 0) {
                readers.inherit(pb::Reader { lease, token: row.reader_token }, row.user, now);
            }
            Ok(true)
        })?;
        if !readers.is_empty() {
            self.sweep_at.get_or_insert(now + SWEEP);
        }
        self.led.insert(shard, Led { readers, flights: Flights::default() });
        Ok(())
    }

    /// The store's role in a shard has changed.
    pub fn forget(&mut self, shard: ShardId) {
        let Some(led) = self.led.remove(&shard) else { return };
        self.wakes.extend(led.readers.leases().map(|lease| Wake::Reader(shard, lease)));
        self.wakes.push(Wake::Writers(shard));
    }

    /// Takes in an effect of a shard that is led here.
    pub fn apply(&mut self, shard: ShardId, effect: &Effect, now: Duration) {
        let Some(led) = self.led.get_mut(&shard) else { return };
        match *effect {
            Effect::ReaderBegan { lease, token, user } => {
                led.readers.begin(pb::Reader { lease, token }, user, now);
                self.sweep_at.get_or_insert(now + SWEEP);
            }
            Effect::ReaderEnded { lease } => led.readers.end(lease, now, &mut self.wakes),
            Effect::Renewed { .. } | Effect::Ended { .. } | Effect::Changed(_) => {}
        }
    }

    /// Grants what can be granted of `share`. The read must follow on the same state. `reach` limits a caller
    /// with grants.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn grant(
        &mut self,
        shard: ShardId,
        view: &dyn Table,
        share: &pb::Share,
        reach: Option<&pb::Reach>,
        now: Duration,
    ) -> Result<Option<pb::Shared>, TableError> {
        let mut room = None;
        let reader = share.reader.unwrap_or_default();
        let mut directories = Vec::new();
        for &id in share.directories.iter().take(SHARE_MAX) {
            let Some(led) = self.led.get(&shard).filter(|led| led.readers.may_ask(reader, user(reach)))
            else {
                return Ok(None);
            };
            let Ok(directory) = local_directory(shard, id) else { continue };
            if led.readers.holds(reader.lease, directory) {
                directories.push(id);
                continue;
            }
            if !led.readers.may_hold(reader.lease, directory, now)
                || !led.is_quiet(view, directory, share.token, reach)?
            {
                continue;
            }
            let room = room.get_or_insert_with(|| HOLDS_MAX.saturating_sub(self.holds()));
            if let Some(led) = self.led.get_mut(&shard).filter(|_| *room > 0) {
                *room -= 1;
                led.readers.hold(reader.lease, directory);
                directories.push(id);
            }
        }
        let led = self.led.get(&shard).filter(|_| !directories.is_empty());
        Ok(led.map(|led| pb::Shared { session: led.readers.session(), directories }))
    }

    /// Sets `Attributes.home` in the answer to a read of the present. It takes a look-up for each file, so
    /// shards without readers go without. `views` is as for the read.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn add_homes<'a, T: Table + ?Sized + 'a>(
        &self,
        views: impl Fn(ShardId) -> Option<&'a T>,
        reply: &mut Reply,
    ) -> Result<(), TableError> {
        // There is a sweep for as long as there are readers.
        if self.sweep_at.is_none() {
            return Ok(());
        }
        for attributes in homes::attributes_in(reply) {
            let inode = InodeId(attributes.inode);
            let Some(led) = self.led.get(&inode.shard()).filter(|led| !led.readers.is_empty()) else {
                continue;
            };
            if let Some(view) = views(inode.shard()) {
                homes::set(&ByRef(view), attributes, |file| led.flights.may_change_file(file))?;
            }
        }
        Ok(())
    }

    /// What [`SharedHolds::add_homes`] would do now to an answer about one shard. `None`: nothing.
    pub fn homes(&self, shard: ShardId) -> Option<Homes> {
        let led = self.led.get(&shard).filter(|led| !led.readers.is_empty())?;
        Some(Homes { shard, changing: led.flights.changing_files() })
    }

    /// Renews a lease and takes in what the request acknowledges. Consensus must have confirmed the leader
    /// since the request came. Returns for how long to keep the request, unless a [`Wake::Reader`] comes
    /// after this call.
    ///
    /// # Errors
    /// `LeaseEnded`, or `NotLeader`.
    pub fn renew(
        &mut self,
        shard: ShardId,
        op: &pb::AwaitRecall,
        reach: Option<&pb::Reach>,
        now: Duration,
    ) -> Result<Duration, ShardError> {
        let led = self.led.get_mut(&shard).ok_or(ShardError::NotLeader)?;
        let has_news = led.readers.renew(op, user(reach), now, &mut self.wakes)?;
        Ok(if has_news { Duration::ZERO } else { op.kept_for() })
    }

    /// The answer to a request that [`SharedHolds::renew`] has accepted.
    ///
    /// # Errors
    /// `LeaseEnded`, or `NotLeader`.
    pub fn recalls(&self, shard: ShardId, op: &pb::AwaitRecall) -> Result<pb::AwaitRecallReply, ShardError> {
        let led = self.led.get(&shard).ok_or(ShardError::NotLeader)?;
        led.readers.recalls(op.reader.unwrap_or_default())
    }

    /// Decides whether a command may be proposed now, and recalls the holds that are in its way. `command`
    /// must have its `reach`, and gets the refusals of [`changes::of`]. `writer` is `Write.reader`.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn admit(
        &mut self,
        shard: ShardId,
        view: &dyn Table,
        command: &mut pb::ShardCommand,
        writer: Option<pb::Reader>,
        now: Duration,
    ) -> Result<Admission, TableError> {
        let Some(led) = self.led.get_mut(&shard) else { return Ok(Admission::Wait(now + RETRY)) };
        let Some(changes) = led.flights.widen(changes::of(shard, view, command)?) else {
            return Ok(Admission::Wait(now + RETRY));
        };
        let writer = writer.filter(|_| !changes.recalls_writer);
        if let Some(until) = led.readers.recall(&changes.directories, writer, now, &mut self.wakes) {
            return Ok(Admission::Wait(until));
        }
        let number = led.flights.begin(changes);
        Ok(Admission::Propose(Flight { shard, session: led.readers.session(), number }))
    }

    /// A command was applied, so all that were admitted before it were applied too, or never will be. A shell
    /// that does not learn the outcome leaves this out.
    pub fn landed(&mut self, flight: Flight) {
        let led = self.led.get_mut(&flight.shard);
        if let Some(led) = led.filter(|led| led.readers.session() == flight.session) {
            led.flights.land(flight.number);
        }
    }

    /// The leader has applied all that it has proposed.
    pub fn applied_all(&mut self, shard: ShardId) {
        if let Some(led) = self.led.get_mut(&shard) {
            led.flights.land(u64::MAX);
        }
    }

    /// When to call [`SharedHolds::due`]. Without readers nothing wakes up.
    pub fn next(&self) -> Option<Duration> {
        self.sweep_at
    }

    /// The shards that have leases to end.
    pub fn due(&mut self, now: Duration) -> Vec<ShardId> {
        if self.sweep_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.sweep_at = self.led.values().any(|led| !led.readers.is_empty()).then_some(now + SWEEP);
        self.led.iter().filter(|(_, led)| led.readers.has_lapsed(now)).map(|(&shard, _)| shard).collect()
    }

    /// The command that ends the leases which have run out. They are never renewed again, so only this leader
    /// may propose it, at once.
    pub fn expiry(&mut self, shard: ShardId, now: Duration) -> Option<pb::ShardCommand> {
        let end = |lease| {
            let op = Some(pb::write_op::Op::ExpireReaderLease(pb::ExpireReaderLease { lease }));
            pb::ChosenOp { op: Some(pb::WriteOp { op }), ..Default::default() }
        };
        let lapsed = self.led.get_mut(&shard)?.readers.give_up(BATCH_OPS_MAX, now);
        let ops: Vec<pb::ChosenOp> = lapsed.into_iter().map(end).collect();
        (!ops.is_empty()).then(|| pb::ShardCommand { ops, ..Default::default() })
    }

    pub fn take_wakes(&mut self) -> Vec<Wake> {
        std::mem::take(&mut self.wakes)
    }

    /// How many holds there are, with the recalled ones that are not acknowledged.
    pub fn holds(&self) -> usize {
        self.led.values().map(|led| led.readers.hold_count()).sum()
    }
}

impl Led {
    /// Whether the caller may read a directory, and what it shows is not about to change.
    fn is_quiet(
        &self,
        view: &dyn Table,
        directory: InodeId,
        token: u64,
        reach: Option<&pb::Reach>,
    ) -> Result<bool, TableError> {
        let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(directory))?;
        let Some(row) = row.filter(|row| row.owner != 0 && !directory.is_anchor()) else { return Ok(false) };
        let is_own = reach.is_none_or(|reach| Rights { reach, role: Role::Reader }.covers(&row.areas));
        // An exclusive holder answers changes before the shard has them.
        let holder: Option<pb::LeaseRow> =
            if row.held_by == 0 { None } else { schema::get(view, &schema::lease_key(row.held_by))? };
        let is_held = holder.is_some_and(|lease| lease.token != token);
        Ok(is_own && !is_held && !self.flights.may_change(directory, InodeId(row.owner)))
    }
}

/// As in the row of a lease. A revoke gives the user another number, so a reader forgets all that it holds,
/// and takes a new lease.
fn user(reach: Option<&pb::Reach>) -> u64 {
    reach.map_or(0, |reach| reach.number)
}
