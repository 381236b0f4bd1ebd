//! Read delegations, called shared holds in the code: the leader's state about readers that serve requests
//! from their own cache (HO-9 to HO-12, ADR 0063).
//!
//! Only a reader's lease is stored as a row (`leases/readers`). Renewals, delegations and recalls are kept in
//! memory here, and are lost when the leader changes. [`changes`] determines which directories a command may
//! change, `flights` tracks the commands that are not applied yet, and `readers` tracks the delegations of
//! one shard.
//!
//! The I/O shell calls [`SharedHolds`] as follows. `now` is a reading of a monotonic clock with an arbitrary
//! origin.
//!
//! | when | calls |
//! |---|---|
//! | this daemon's role in a shard changes | `forget` |
//! | this daemon leads a shard, at the latest before the calls below | `lead` |
//! | a command has effects | `apply` |
//! | before a confirmed read of the current state | `applied_all` if all proposals are applied, then `grant` if the request has a `Share` |
//! | after that read, on the same state | `add_homes` |
//! | `AwaitRecall`, once the leader is confirmed | `renew`, then `recalls` after the wait |
//! | between preparing and proposing a client's write | `admit`, then `landed` if the write is seen to be applied |
//! | at the time returned by `next` | `due`, and `expiry` just before proposing |
//! | after each of these | `take_wakes` |

pub mod changes;
mod flights;
mod homes;
mod readers;

use std::collections::{BTreeMap, BTreeSet};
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
use readers::ShardReaders;

use crate::context::local_directory;
use crate::leases::Effect;
use crate::rights::Rights;
use crate::schema::{self, Key};

/// Maximum time that a write waits for readers to return their read delegations. The leader then replies
/// `Busy`, before callers conclude that it is unresponsive.
pub const WRITE_WAIT_MAX: Duration = Duration::from_millis(500);
/// Maximum number of read delegations across all readers and all shards that one daemon leads. Each takes
/// about 100 bytes.
pub const HOLDS_MAX: usize = 1 << 20;
/// Interval at which a leader with readers checks for expired leases. Writers never wait for this check.
const SWEEP: Duration = Duration::from_secs(1);
/// Delay before a write is prepared again if its conflicts with read delegations cannot be determined yet.
const RETRY: Duration = Duration::from_millis(20);

/// The read delegations (shared holds) of all shards that this daemon leads.
#[derive(Debug, Default)]
pub struct SharedHolds {
    led: BTreeMap<ShardId, LedShard>,
    wakes: Vec<Wake>,
    sweep_at: Option<Duration>,
}

#[derive(Debug)]
struct LedShard {
    readers: ShardReaders,
    flights: Flights,
}

/// A request that the shell has parked and should now resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wake {
    /// The `AwaitRecall` of this lease.
    Reader(ShardId, u64),
    /// The writes that wait for this shard's readers to return their read delegations.
    Writers(ShardId),
}

/// Whether a prepared command may be proposed now, or must wait for read delegations to be returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharedHoldAdmission {
    /// Propose the command, in admission order and before its shard is read again. No read delegations on its
    /// directories are granted until it has been applied.
    Propose(AdmittedWrite),
    /// Log nothing. Prepare the command again at [`Wake::Writers`], or at this time.
    Wait(Duration),
}

/// Identifies an admitted command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmittedWrite {
    shard: ShardId,
    session: u64,
    number: u64,
}

impl SharedHolds {
    /// Starts leading a shard, unless that was already done since the last [`SharedHolds::forget`]. `entropy`
    /// provides a random number.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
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
        let mut readers = ShardReaders::new(shard, entropy().max(1), now);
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
        self.led.insert(shard, LedShard { readers, flights: Flights::default() });
        Ok(())
    }

    /// Drops the read delegation state of a shard in which this daemon's consensus role has changed.
    pub fn forget(&mut self, shard: ShardId) {
        let Some(led) = self.led.remove(&shard) else { return };
        self.wakes.extend(led.readers.leases().map(|lease| Wake::Reader(shard, lease)));
        self.wakes.push(Wake::Writers(shard));
    }

    /// Applies an effect from a shard that this store leads.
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

    /// Grants as many of the read delegations requested in `share` as possible. The read must then run on the
    /// same state. `reach` limits a caller with grants.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn grant(
        &mut self,
        shard: ShardId,
        view: &dyn Table,
        share: &pb::Share,
        reach: Option<&pb::Reach>,
        now: Duration,
    ) -> Result<Option<pb::Shared>, TableError> {
        let mut capacity_left = None;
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
            let capacity_left = capacity_left.get_or_insert_with(|| HOLDS_MAX.saturating_sub(self.holds()));
            if let Some(led) = self.led.get_mut(&shard).filter(|_| *capacity_left > 0) {
                *capacity_left -= 1;
                led.readers.hold(reader.lease, directory);
                directories.push(id);
            }
        }
        let led = self.led.get(&shard).filter(|_| !directories.is_empty());
        Ok(led.map(|led| pb::Shared { session: led.readers.session(), directories }))
    }

    /// Sets `Attributes.home`, the directory whose read delegation covers an inode, in the reply to a read of
    /// the current state. This costs one lookup per file, so it is skipped for shards without readers.
    /// `views` must be the same as for the read.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn add_homes<'a, T: Table + ?Sized + 'a>(
        &self,
        views: impl Fn(ShardId) -> Option<&'a T>,
        reply: &mut Reply,
    ) -> Result<(), TableError> {
        // A check for expired leases (sweep) is scheduled whenever there are readers, so no sweep means no
        // readers.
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

    /// Captures the current state that [`SharedHolds::add_homes`] needs, so that a reply about one shard can
    /// be completed later. Returns `None` if that call would change nothing.
    pub fn homes(&self, shard: ShardId) -> Option<Homes> {
        let led = self.led.get(&shard).filter(|led| !led.readers.is_empty())?;
        Some(Homes { shard, changing: led.flights.changing_files() })
    }

    /// Renews a lease and records the recalls that the request acknowledges. Consensus must have confirmed
    /// the leader since the request arrived. Returns how long to park the request, unless a [`Wake::Reader`]
    /// comes after this call.
    ///
    /// # Errors
    /// Returns `LeaseEnded` or `NotLeader`.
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

    /// Returns the reply to a request that [`SharedHolds::renew`] has accepted.
    ///
    /// # Errors
    /// Returns `LeaseEnded` or `NotLeader`.
    pub fn recalls(&self, shard: ShardId, op: &pb::AwaitRecall) -> Result<pb::AwaitRecallReply, ShardError> {
        let led = self.led.get(&shard).ok_or(ShardError::NotLeader)?;
        led.readers.recalls(op.reader.unwrap_or_default())
    }

    /// Decides whether a command may be proposed now, and recalls the read delegations that block it.
    /// `command` must have its `reach` set, and receives the refusals from [`changes::of`]. `writer` is
    /// `Write.reader`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn admit(
        &mut self,
        shard: ShardId,
        view: &dyn Table,
        command: &mut pb::ShardCommand,
        writer: Option<pb::Reader>,
        now: Duration,
    ) -> Result<SharedHoldAdmission, TableError> {
        let Some(led) = self.led.get_mut(&shard) else { return Ok(SharedHoldAdmission::Wait(now + RETRY)) };
        let Some(changes) = led.flights.widen(changes::of(shard, view, command)?) else {
            return Ok(SharedHoldAdmission::Wait(now + RETRY));
        };
        let writer = writer.filter(|_| !changes.recalls_writer);
        if let Some(until) = led.readers.recall(&changes.directories, writer, now, &mut self.wakes) {
            return Ok(SharedHoldAdmission::Wait(until));
        }
        let number = led.flights.begin(changes);
        Ok(SharedHoldAdmission::Propose(AdmittedWrite { shard, session: led.readers.session(), number }))
    }

    /// Returns the directories whose read delegations [`SharedHolds::admit`] would recall for `command` now.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn directories(
        &self,
        shard: ShardId,
        view: &dyn Table,
        command: &mut pb::ShardCommand,
    ) -> Result<BTreeSet<InodeId>, TableError> {
        let changes = changes::of(shard, view, command)?;
        let widened = self.led.get(&shard).and_then(|led| led.flights.widen(changes));
        Ok(widened.map(|changes| changes.directories).unwrap_or_default())
    }

    /// Records that a command was applied, which means that all commands admitted before it were applied too
    /// or never will be. A shell that does not learn the outcome omits this call.
    pub fn landed(&mut self, flight: AdmittedWrite) {
        let led = self.led.get_mut(&flight.shard);
        if let Some(led) = led.filter(|led| led.readers.session() == flight.session) {
            led.flights.land(flight.number);
        }
    }

    /// Records that the leader has applied everything it proposed.
    pub fn applied_all(&mut self, shard: ShardId) {
        if let Some(led) = self.led.get_mut(&shard) {
            led.flights.land(u64::MAX);
        }
    }

    /// Returns when to call [`SharedHolds::due`] next. There are no wakeups while there are no readers.
    pub fn next(&self) -> Option<Duration> {
        self.sweep_at
    }

    /// Returns the shards that have expired reader leases.
    pub fn due(&mut self, now: Duration) -> Vec<ShardId> {
        if self.sweep_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.sweep_at = self.led.values().any(|led| !led.readers.is_empty()).then_some(now + SWEEP);
        self.led.iter().filter(|(_, led)| led.readers.has_lapsed(now)).map(|(&shard, _)| shard).collect()
    }

    /// Returns the command that ends the expired leases. They are never renewed again, so the command must be
    /// proposed immediately and only by this leader.
    pub fn expiry(&mut self, shard: ShardId, now: Duration) -> Option<pb::ShardCommand> {
        let end = |lease| {
            let op = Some(pb::write_op::Op::ExpireReaderLease(pb::ExpireReaderLease { lease }));
            pb::ChosenOp { op: Some(pb::WriteOp { op }), ..Default::default() }
        };
        let lapsed = self.led.get_mut(&shard)?.readers.expire_lapsed(BATCH_OPS_MAX, now);
        let ops: Vec<pb::ChosenOp> = lapsed.into_iter().map(end).collect();
        (!ops.is_empty()).then(|| pb::ShardCommand { ops, ..Default::default() })
    }

    pub fn take_wakes(&mut self) -> Vec<Wake> {
        std::mem::take(&mut self.wakes)
    }

    /// Returns the number of read delegations, including those whose recall is not acknowledged yet.
    pub fn holds(&self) -> usize {
        self.led.values().map(|led| led.readers.hold_count()).sum()
    }
}

impl LedShard {
    /// Returns whether the caller may read a directory and its contents are not about to change.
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
        // The holder of a write delegation acknowledges changes before the shard has them.
        let holder: Option<pb::LeaseRow> =
            if row.held_by == 0 { None } else { schema::get(view, &schema::lease_key(row.held_by))? };
        let is_held = holder.is_some_and(|lease| lease.token != token);
        Ok(is_own && !is_held && !self.flights.may_change(directory, InodeId(row.owner)))
    }
}

/// Returns the user number as stored in a lease's row. A revocation gives the user a new number, so a reader
/// drops all its read delegations and acquires a new lease.
fn user(reach: Option<&pb::Reach>) -> u64 {
    reach.map_or(0, |reach| reach.number)
}
