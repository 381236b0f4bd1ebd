//! Determines from the leader's rows how much each operation of a write adds under which quotas.
//!
//! The leader walks up from a directory to its first ancestor on another shard. The registry knows the quotas
//! from there on.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_machine::{Table, TableError};
use eggs_proto::access::{Role, granted};
use eggs_proto::credit::{RESERVE_LIFETIME, least_parity, parity_min};
use eggs_proto::names::ANCHORED;
use eggs_proto::pb::Amount;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardId, Time, pb};

use super::{Above, Charge, MissingQuotaInput, Purse, refuse, too_little_parity};
use crate::schema::{self, Key, ShardTable};
use crate::{read, tally};

/// Maximum number of ancestors that the leader walks up for one write to a directory. The registry handles
/// the rest.
const CLIMBED_MAX: usize = 64;
/// Maximum number of a hard-linked file's names that are charged for a new version.
const LINKS_MAX: usize = 64;

/// Quota information about a living directory on this shard.
#[derive(Debug, Clone)]
struct DirectoryQuotaInfo {
    /// The quotas at and above the directory.
    quotas: Vec<pb::Quota>,
    /// Whether the caller may write here. A caller without rights is not charged, because it could otherwise
    /// use up the credit of others.
    is_writable: bool,
    /// The lease that has a write delegation on the directory, if the lease's lifetime is shorter than the
    /// lifetime of reserved quota credit.
    held_by: u64,
}

/// A name that an operation creates.
#[derive(Clone, Copy)]
struct NewEntryName<'a> {
    directory: u64,
    name: &'a Bytes,
    replace: i32,
}

/// The quota charge and constraints that were computed for one operation.
#[derive(Default)]
struct OpGrowth {
    charge: Charge,
    assumed: Option<pb::Assumed>,
    parity_min: u32,
    refusal: Option<pb::Error>,
    /// The size of the file that the operation publishes, unless it is published in the hidden directory of a
    /// hard-linked file.
    published: Option<Amount>,
}

pub(super) struct GrowthCalculator<'a> {
    shard: ShardId,
    view: &'a dyn Table,
    above: Above<'a>,
    purse: &'a Purse,
    grants: Option<&'a [pb::Grant]>,
    places: BTreeMap<InodeId, Option<DirectoryQuotaInfo>>,
    /// The files that earlier operations in a write delegation's queue create. A queue stops at its first
    /// failure, so later operations can rely on these files existing.
    made: BTreeMap<InodeId, Amount>,
    /// The names that earlier operations of the write change, for which the stored rows are out of date. The
    /// value is the size of the new target, which is known only if a queued operation published it.
    touched: BTreeMap<(u64, Bytes), Option<Amount>>,
    unknown_places: BTreeSet<InodeId>,
    unknown_sizes: BTreeSet<InodeId>,
}

impl OpGrowth {
    fn add(&mut self, quotas: &[pb::Quota], amount: Amount) {
        let limited = quotas.iter().map(|quota| (*quota, quota.limited(amount)));
        self.charge.growth.extend(limited.filter(|(_, amount)| *amount != Amount::ZERO));
    }

    /// Records that the operation will fail because this inode is missing, so it adds nothing to any quota.
    fn misses(&mut self, inode: InodeId) {
        self.assumed = Some(pb::Assumed { missing: inode.0, ..Default::default() });
    }
}

fn op_of(chosen: &pb::ChosenOp) -> Option<&Op> {
    chosen.op.as_ref().filter(|_| chosen.refused.is_none())?.op.as_ref()
}

/// Returns whether the two operations publish a file and immediately delete it. Writers do this to save a
/// file that they cannot publish.
fn is_buried(first: &pb::ChosenOp, second: &pb::ChosenOp) -> bool {
    let Some(Op::Unlink(unlink)) = op_of(second).filter(|_| second.queued.is_none()) else { return false };
    let (directory, name, file) = match op_of(first) {
        Some(Op::LinkEden(op)) if op.expected == 0 => (op.directory, &op.name, op.file),
        Some(Op::PutSmall(op)) if op.expected == 0 => (op.directory, &op.name, 0),
        _ => return false,
    };
    let is_same = directory == unlink.directory && *name == unlink.name && !InodeId(directory).is_anchor();
    is_same && !unlink.spares_placeholder && [0, file].contains(&unlink.expected)
}

fn amount_put(op: &pb::PutSmall) -> Amount {
    let bytes = match &op.pieces {
        _ if op.symlink => 0,
        Some(new) => new.pieces.iter().map(|piece| piece.size).fold(0, u64::saturating_add),
        None => op.bytes.len() as u64,
    };
    Amount { bytes, entries: 1 }
}

/// Returns the name of the living version that the operation drops.
fn dropped_name(op: &pb::DropVersion) -> Option<&Bytes> {
    op.unlinked().map(|dropped| &dropped.name)
}

/// Returns the names that an operation may remove or point at another inode.
fn changed_names(op: &Op) -> Vec<(u64, &Bytes)> {
    match op {
        Op::PutSmall(op) => vec![(op.directory, &op.name)],
        Op::LinkEden(op) => vec![(op.directory, &op.name)],
        Op::Unlink(op) => vec![(op.directory, &op.name)],
        Op::DropVersion(op) => {
            let revived = Some(&op.revive_as).filter(|name| !name.is_empty());
            dropped_name(op).into_iter().chain(revived).map(|name| (op.directory, name)).collect()
        }
        Op::LocalRmdir(op) => vec![(op.parent, &op.name)],
        Op::Rename(op) => vec![(op.directory, &op.old_name), (op.directory, &op.new_name)],
        Op::Exchange(op) => vec![(op.directory, &op.name), (op.directory, &op.other_name)],
        Op::HardLink(op) => vec![(op.directory, &op.name), (op.new_directory, &op.new_name)],
        Op::LocalMove(op) => vec![(op.old_directory, &op.old_name), (op.new_directory, &op.new_name)],
        Op::LocalExchange(op) => vec![(op.directory, &op.name), (op.other_directory, &op.other_name)],
        _ => Vec::new(),
    }
}

impl<'a> GrowthCalculator<'a> {
    pub fn new(
        (shard, view): (ShardId, &'a dyn Table),
        above: Above<'a>,
        purse: &'a Purse,
        grants: Option<&'a [pb::Grant]>,
    ) -> Self {
        GrowthCalculator {
            shard,
            view,
            above,
            purse,
            grants,
            places: BTreeMap::new(),
            made: BTreeMap::new(),
            touched: BTreeMap::new(),
            unknown_places: BTreeSet::new(),
            unknown_sizes: BTreeSet::new(),
        }
    }

    /// Returns one quota charge per operation. The charges are valid only if [`GrowthCalculator::lack`]
    /// reports no missing information.
    pub fn charges(&mut self, ops: &mut [pb::ChosenOp]) -> Result<Vec<Charge>, TableError> {
        let mut charges = Vec::with_capacity(ops.len());
        for index in 0..ops.len() {
            let mut found = OpGrowth::default();
            let chosen = &ops[index];
            if let Some(op) =
                op_of(chosen).filter(|_| !ops.get(index + 1).is_some_and(|next| is_buried(chosen, next)))
            {
                found.charge.lease = chosen.queued.map_or(0, |queued| queued.lease);
                self.look_at(op, &mut found)?;
                self.note(op, chosen.queued, found.published)?;
            }
            let chosen = &mut ops[index];
            chosen.assumed = found.assumed;
            chosen.parity_min = found.parity_min;
            if let Some(error) = found.refusal {
                refuse(chosen, error);
            }
            charges.push(found.charge);
        }
        Ok(charges)
    }

    pub fn lack(self) -> Option<MissingQuotaInput> {
        if !self.unknown_places.is_empty() {
            return Some(MissingQuotaInput::Places(Vec::from_iter(self.unknown_places)));
        }
        (!self.unknown_sizes.is_empty()).then(|| MissingQuotaInput::Sizes(Vec::from_iter(self.unknown_sizes)))
    }

    fn look_at(&mut self, op: &Op, found: &mut OpGrowth) -> Result<(), TableError> {
        let refuses = pb::Replace::Refuse.into();
        match op {
            Op::PutSmall(op) => {
                found.charge.is_of_upload = op.is_of_upload;
                let name = NewEntryName { directory: op.directory, name: &op.name, replace: op.replace };
                let least = self.publish(name, op.expected, amount_put(op), found)?;
                // A fitted layout may get less parity than it has now, down to its minimum.
                let lowest =
                    |layout: pb::PlannedLayout| layout.fitting.map_or(layout.parity, |it| it.parity_min);
                if op.moves_to.is_some_and(|layout| lowest(layout) < least) {
                    found.refusal = Some(crate::waiting::declined("a quota may require more parity"));
                }
            }
            Op::LinkEden(op) if op.parks => {
                found.parity_min =
                    self.place(InodeId(op.directory))?.map_or(0, |place| parity_min(&place.quotas));
            }
            Op::LinkEden(op) => {
                found.charge.is_of_upload = op.is_of_upload;
                let name = NewEntryName { directory: op.directory, name: &op.name, replace: op.replace };
                found.parity_min =
                    self.publish(name, op.expected, Amount { bytes: op.size, entries: 1 }, found)?;
            }
            Op::LocalMkdir(op) => {
                let Some(first) = op.names.first() else { return Ok(()) };
                let quotas = self.written(op.parent, found)?;
                let amount = Amount { bytes: 0, entries: op.names.len() as u64 };
                self.add(
                    &quotas,
                    NewEntryName { directory: op.parent, name: first, replace: refuses },
                    amount,
                    found,
                )?;
            }
            Op::HardLink(op) => {
                let name =
                    NewEntryName { directory: op.new_directory, name: &op.new_name, replace: op.replace };
                let quotas = self.written(op.new_directory, found)?;
                self.add_inode(&quotas, name, (op.directory, op.file), found)?;
            }
            Op::Undelete(op) => {
                let name = if op.new_name.is_empty() { &op.name } else { &op.new_name };
                let name = NewEntryName { directory: op.directory, name, replace: refuses };
                let quotas = self.written(op.directory, found)?;
                self.add_inode(&quotas, name, (op.directory, op.target), found)?;
            }
            Op::DropVersion(op) => self.revive(op, found)?,
            Op::LocalMove(op) => {
                let name =
                    NewEntryName { directory: op.new_directory, name: &op.new_name, replace: op.replace };
                let quotas = self.entered(op.old_directory, op.new_directory, found)?;
                self.add_inode(&quotas, name, (op.old_directory, op.target), found)?;
            }
            Op::LocalExchange(op) => {
                self.exchange((op.directory, op.target), (op.other_directory, op.other_target), found)?;
                self.exchange((op.other_directory, op.other_target), (op.directory, op.target), found)?;
            }
            Op::TakeHold(op) => {
                found.charge.lease = op.lease;
                found.charge.holds_under = self.written(op.directory, found)?;
                found.charge.holds_under.retain(pb::Quota::limits_growth);
            }
            Op::SetPolicy(op) if op.kind() == pb::PolicyKind::PolicySpan => {
                let Some(parity) = op.value.as_ref().and_then(least_parity) else { return Ok(()) };
                let least = parity_min(&self.written(op.directory, found)?);
                found.refusal = (parity < least).then(|| too_little_parity(least));
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the effects of an operation that later operations of the same write will see.
    fn note(
        &mut self,
        op: &Op,
        queued: Option<pb::Queued>,
        published: Option<Amount>,
    ) -> Result<(), TableError> {
        for (directory, name) in changed_names(op) {
            self.touched.insert((directory, name.clone()), queued.and(published));
        }
        let Some(inode) = queued.map(|queued| InodeId(queued.inode)) else { return Ok(()) };
        match op {
            Op::PutSmall(op) if !inode.is_null() => _ = self.made.insert(inode, amount_put(op)),
            Op::LinkEden(op) => _ = self.made.insert(InodeId(op.file), Amount { bytes: op.size, entries: 1 }),
            Op::LocalMkdir(op) if inode.is_directory() && op.names.len() == 1 => {
                let parent = self.place(InodeId(op.parent))?;
                self.places.insert(inode, parent);
            }
            _ => {}
        }
        Ok(())
    }

    /// Charges for a new file, or for a new version under each name of a hard-linked file. Returns the
    /// minimum parity that the file must have.
    fn publish(
        &mut self,
        name: NewEntryName<'_>,
        expected: u64,
        amount: Amount,
        found: &mut OpGrowth,
    ) -> Result<u32, TableError> {
        let mut anchor = InodeId(name.directory);
        let mut is_version = *name.name == ANCHORED;
        if expected != 0 && !InodeId(expected).is_link() {
            let before: Option<pb::FileRow> = schema::get(self.view, &schema::file_key(InodeId(expected)))?;
            if let Some(before) = before.filter(|before| before.anchor != 0) {
                anchor = InodeId(before.anchor);
                is_version = true;
            }
        }
        if !anchor.is_anchor() {
            let quotas = self.written(name.directory, found)?;
            self.add(&quotas, name, amount, found)?;
            found.published = Some(amount);
            return Ok(parity_min(&quotas));
        }
        let quotas = self.above_links(anchor)?;
        if is_version {
            let name = NewEntryName { directory: anchor.0, name: &Bytes::from_static(ANCHORED), ..name };
            self.add(&quotas, name, Amount { entries: 0, ..amount }, found)?;
        }
        Ok(parity_min(&quotas))
    }

    /// Charges the amount by which a revived version exceeds the living version that is dropped.
    fn revive(&mut self, op: &pb::DropVersion, found: &mut OpGrowth) -> Result<(), TableError> {
        let Some(newest) = op.newest.as_ref().filter(|_| !op.revive_as.is_empty()) else { return Ok(()) };
        let (name, replace) = match dropped_name(op) {
            Some(name) => (name, pb::Replace::File),
            None => (&op.revive_as, pb::Replace::Refuse),
        };
        let name = NewEntryName { directory: op.directory, name, replace: replace.into() };
        let quotas = self.written(op.directory, found)?;
        self.add_inode(&quotas, name, (op.directory, newest.target), found)
    }

    /// Returns the quotas above the names of a hard-linked file. A quota is listed once for each name below
    /// it.
    fn above_links(&mut self, anchor: InodeId) -> Result<Vec<pb::Quota>, TableError> {
        let mut quotas = Vec::new();
        for (key, _) in self.view.first_rows(schema::CHILD, anchor.0, LINKS_MAX)? {
            let Some(Key::Child(_, link)) = Key::parse(&key) else { continue };
            let row: Option<pb::FileRow> = schema::get(self.view, &schema::file_key(link))?;
            if let Some(row) = row.filter(|row| row.named && row.counted_in != 0) {
                quotas.extend(self.climb(InodeId(row.counted_in))?);
            }
        }
        Ok(quotas)
    }

    /// Charges the amount by which a name's new target exceeds its previous one.
    fn add(
        &mut self,
        quotas: &[pb::Quota],
        name: NewEntryName<'_>,
        amount: Amount,
        found: &mut OpGrowth,
    ) -> Result<(), TableError> {
        if quotas.iter().all(|quota| quota.limited(amount) == Amount::ZERO) {
            return Ok(());
        }
        let NewEntryName { directory, name, replace } = name;
        if let Some(replaced) = self.touched.get(&(directory, name.clone())) {
            found.add(quotas, amount.minus(replaced.unwrap_or_default()));
            return Ok(());
        }
        let edge: Option<pb::EdgeRow> =
            schema::get(self.view, &schema::living_key(InodeId(directory), name))?;
        let Some(edge) = edge else {
            found.add(quotas, amount);
            return Ok(());
        };
        let mut bytes = 0;
        // If replacing is not allowed, the operation fails because the name is taken, so nothing is charged.
        if replace != i32::from(pb::Replace::Refuse) {
            let replaced = self.amount_of(directory, InodeId(edge.target))?.unwrap_or_default();
            bytes = replaced.bytes.min(amount.bytes);
            found.add(quotas, amount.minus(replaced));
        }
        found.assumed =
            Some(pb::Assumed { missing: 0, directory, name: name.clone(), target: edge.target, bytes });
        Ok(())
    }

    /// Like `add`, but for a new name of an existing file that has or had a name in `from`.
    fn add_inode(
        &mut self,
        quotas: &[pb::Quota],
        name: NewEntryName<'_>,
        (from, inode): (u64, u64),
        found: &mut OpGrowth,
    ) -> Result<(), TableError> {
        if !quotas.iter().any(pb::Quota::limits_growth) {
            return Ok(());
        }
        match self.amount_of(from, InodeId(inode))? {
            Some(amount) => self.add(quotas, name, amount, found)?,
            None if inode == 0 => {}
            None => found.misses(InodeId(inode)),
        }
        Ok(())
    }

    /// Charges the directory of `to` for one half of an exchange. Each pair is a directory and the file that
    /// leaves it.
    fn exchange(&mut self, from: (u64, u64), to: (u64, u64), found: &mut OpGrowth) -> Result<(), TableError> {
        let quotas = self.entered(from.0, to.0, found)?;
        if !quotas.iter().any(pb::Quota::limits_growth) || from.1 == 0 {
            return Ok(());
        }
        let leaving = self.amount_of(to.0, InodeId(to.1))?.unwrap_or_default();
        match self.amount_of(from.0, InodeId(from.1))? {
            Some(coming) => found.add(&quotas, coming.minus(leaving)),
            None => found.misses(InodeId(from.1)),
        }
        Ok(())
    }

    /// Returns the amount that the target of an entry in `directory` counts against a quota. Returns `None`
    /// if the target belongs to this shard and does not exist.
    fn amount_of(&mut self, directory: u64, inode: InodeId) -> Result<Option<Amount>, TableError> {
        if let Some(&amount) = self.made.get(&inode) {
            return Ok(Some(amount));
        }
        if inode.is_directory() || inode.is_symlink() {
            return Ok(Some(Amount::of(inode, 0)));
        }
        if inode.shard() == self.shard {
            return Ok(
                read::attributes(self.view, inode, Time::ZERO)?.map(|found| Amount::of(inode, found.size))
            );
        }
        let child: Option<pb::ChildRow> =
            schema::get(self.view, &schema::child_key(InodeId(directory), inode))?;
        // Do not use the cached size for a hard link, because the linked file's size can change without the
        // link's child row changing.
        let reported =
            child.filter(|child| child.version != 0 && !inode.is_link()).and_then(|child| child.totals);
        let known =
            reported.map(|totals| Amount::of(inode, totals.bytes)).or_else(|| self.purse.size_of(inode));
        if known.is_none() {
            self.unknown_sizes.insert(inode);
        }
        Ok(Some(known.unwrap_or_default()))
    }

    /// Returns the quotas that a file newly comes under when it moves.
    fn entered(&mut self, from: u64, to: u64, found: &mut OpGrowth) -> Result<Vec<pb::Quota>, TableError> {
        let mut quotas = self.written(to, found)?;
        if !quotas.is_empty() {
            let left = self.place(InodeId(from))?.map(|place| place.quotas).unwrap_or_default();
            quotas.retain(|quota| left.iter().all(|left| left.directory != quota.directory));
        }
        Ok(quotas)
    }

    /// Returns the quotas of the directory that an operation changes, or none if the operation will fail.
    fn written(&mut self, directory: u64, found: &mut OpGrowth) -> Result<Vec<pb::Quota>, TableError> {
        let directory = InodeId(directory);
        if !self.is_local(directory) {
            return Ok(Vec::new());
        }
        let Some(place) = self.place(directory)? else {
            found.misses(directory);
            return Ok(Vec::new());
        };
        found.charge.is_held = place.held_by != 0 && place.held_by == found.charge.lease;
        Ok(if place.is_writable { place.quotas } else { Vec::new() })
    }

    fn is_local(&self, directory: InodeId) -> bool {
        directory.is_directory() && !directory.is_anchor() && directory.shard() == self.shard
    }

    /// Returns the quota information of a directory, or `None` if it is not a living directory on this shard.
    fn place(&mut self, directory: InodeId) -> Result<Option<DirectoryQuotaInfo>, TableError> {
        if let Some(place) = self.places.get(&directory) {
            return Ok(place.clone());
        }
        let row: Option<pb::DirectoryRow> = schema::get(self.view, &schema::directory_key(directory))?;
        let Some(row) = row.filter(|row| row.owner != 0 && self.is_local(directory)) else { return Ok(None) };
        let mut quotas = Vec::from_iter(tally::quota(&row));
        if directory != InodeId::ROOT {
            quotas.extend(self.climb(InodeId(row.owner))?);
        }
        let mut held_by = 0;
        if row.held_by != 0 && !quotas.is_empty() {
            let lease: Option<pb::LeaseRow> = schema::get(self.view, &schema::lease_key(row.held_by))?;
            let is_short =
                lease.is_some_and(|lease| u128::from(lease.lifetime_ms) < RESERVE_LIFETIME.as_millis());
            held_by = if is_short { row.held_by } else { 0 };
        }
        let is_writable = self.grants.is_none_or(|grants| granted(grants, &row.areas) >= Role::Writer);
        let place = Some(DirectoryQuotaInfo { quotas, is_writable, held_by });
        self.places.insert(directory, place.clone());
        Ok(place)
    }

    /// Returns the quotas at and above a directory on any shard.
    fn climb(&mut self, mut here: InodeId) -> Result<Vec<pb::Quota>, TableError> {
        let mut quotas = Vec::new();
        for _ in 0..CLIMBED_MAX {
            if here.shard() != self.shard {
                break;
            }
            let row: pb::DirectoryRow =
                schema::get(self.view, &schema::directory_key(here))?.unwrap_or_default();
            quotas.extend(tally::quota(&row));
            if here == InodeId::ROOT || row.owner == 0 {
                return Ok(quotas);
            }
            here = InodeId(row.owner);
        }
        match (self.above)(here) {
            Some(above) => quotas.extend(above),
            None => _ = self.unknown_places.insert(here),
        }
        Ok(quotas)
    }
}
