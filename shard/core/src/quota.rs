//! Enforces quotas for all writers (QU-1 to QU-5, ADR 0076).
//!
//! Before the leader logs a write, `growth` determines what each operation adds under which quotas, and the
//! [`Spender`] pays for that growth with quota credit from the registry. If the leader lacks credit or
//! information, its I/O shell fetches what is missing and retries. Replicas know nothing about credit. They
//! only verify the leader's assumptions, because other writes may precede this one in the log.

mod growth;
mod spender;

use eggs_machine::{Table, TableError};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb};

use self::growth::GrowthCalculator;
pub use self::spender::{Charge, Purse, QuotaVerdict, Spender};
use crate::context::{ApplyContext, OpError};
use crate::schema::{self, ShardTable};

/// Information that must be fetched before a write can be logged.
#[derive(Debug, Clone, PartialEq)]
pub enum MissingQuotaInput {
    /// The quotas at and above these directories.
    Places(Vec<InodeId>),
    /// The sizes of these files of other shards, for [`Purse::measured`].
    Sizes(Vec<InodeId>),
    /// Quota credit, to be passed to [`Spender::answered`].
    Credit(Vec<pb::WantedCredit>),
}

/// Looks up the quotas at and above a directory, if the registry has reported them recently.
pub type Above<'a> = &'a dyn Fn(InodeId) -> Option<Vec<pb::Quota>>;

/// Charges a prepared command, and refuses its operations that exceed a quota. If information is missing,
/// nothing is charged and the command must not be logged.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn admit(
    (shard, view): (ShardId, &dyn Table),
    command: &mut pb::ShardCommand,
    above: Above<'_>,
    (spender, purse): (&mut Spender, &Purse),
    now: Time,
) -> Result<Option<MissingQuotaInput>, TableError> {
    let grants = command.reach.as_ref().map(|reach| &reach.grants[..]);
    let mut survey = GrowthCalculator::new((shard, view), above, purse, grants);
    let charges = survey.charges(&mut command.ops)?;
    if let Some(lack) = survey.lack() {
        return Ok(Some(lack));
    }
    let verdicts = match spender.spend(&charges, purse, now) {
        Ok(verdicts) => verdicts,
        Err(wanted) => return Ok(Some(MissingQuotaInput::Credit(wanted))),
    };
    for (chosen, verdict) in command.ops.iter_mut().zip(verdicts) {
        if let QuotaVerdict::Refused(error) = verdict {
            refuse(chosen, error);
        }
    }
    Ok(None)
}

/// Marks an operation as refused but keeps it in the command, so that a caller without rights gets the
/// permission error first and learns nothing about the quota.
fn refuse(chosen: &mut pb::ChosenOp, error: pb::Error) {
    chosen.refused = Some(error);
}

fn too_little_parity(parity_min: u32) -> pb::Error {
    let message = format!(
        "the quota of this directory needs a parity of at least {parity_min}: choose another policy `span`"
    );
    pb::Error { message, ..ShardError::Malformed.bare() }
}

impl ApplyContext<'_, '_> {
    /// Refuses an operation that would add more than the leader has charged against the quotas, or that has
    /// less parity than a quota requires.
    pub fn check_quotas(&self, op: &Op, chosen: &pb::ChosenOp) -> Result<(), OpError> {
        if let Some(assumed) = &chosen.assumed
            && !self.still_holds(assumed)?
        {
            return Err(ShardError::Busy.with("another change was ahead").into());
        }
        match op {
            Op::LinkEden(op) if chosen.parity_min > 0 && self.least_parity(op)? < chosen.parity_min => {
                Err(too_little_parity(chosen.parity_min).into())
            }
            _ => Ok(()),
        }
    }

    fn still_holds(&self, assumed: &pb::Assumed) -> Result<bool, TableError> {
        let missing = InodeId(assumed.missing);
        if missing.is_directory() {
            let row: Option<pb::DirectoryRow> = schema::get(&*self.tx, &schema::directory_key(missing))?;
            return Ok(row.is_none_or(|row| row.owner == 0));
        }
        if !missing.is_null() {
            return Ok(self.tx.get(&schema::file_key(missing))?.is_none());
        }
        let key = schema::living_key(InodeId(assumed.directory), &assumed.name);
        let edge: Option<pb::EdgeRow> = schema::get(&*self.tx, &key)?;
        Ok(edge.is_some_and(|edge| edge.target == assumed.target || edge.size.unwrap_or(0) >= assumed.bytes))
    }

    /// Returns the lowest parity among the file's own spans on disks.
    fn least_parity(&self, op: &pb::LinkEden) -> Result<u32, TableError> {
        let of = |span: pb::Span| {
            span.blocks.as_ref().filter(|_| !span.is_object()).map_or(u32::MAX, |it| it.parity)
        };
        let file = InodeId(op.file);
        let row: Option<pb::EdenRow> = schema::get(&*self.tx, &schema::eden_key(file))?;
        let mut least = row.and_then(|row| row.pending).map_or(u32::MAX, of);
        if let Some(pb::new_span::Body::Blocks(blocks)) =
            op.contents.as_ref().and_then(|it| it.span.as_ref()?.body.as_ref())
        {
            least = least.min(blocks.parity);
        }
        self.tx.scan_spans(file, |_, value| {
            least = least.min(of(schema::decode(value.clone())?));
            Ok(least > 0)
        })?;
        Ok(least)
    }
}
