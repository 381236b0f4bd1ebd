//! The shard state machine. It applies commands in which the leader has already made all choices, such as
//! block placement, and returns replies.

use bytes::Bytes;
use eggs_machine::{Machine, Outcome, Table, TableError, Tx};
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{Date, InodeId, Message, ServiceError, ShardError, ShardId, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError};
use crate::leases::Effect;
use crate::schema::{self, Step};
use crate::{level, ops};

/// One shard. All state is in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMachine {
    pub shard: ShardId,
}

impl Machine for ShardMachine {
    type Effect = Effect;

    /// Creates the root directory, if it belongs to this shard.
    fn genesis<T: Table + ?Sized>(&self, tx: &mut Tx<'_, T>) -> Result<(), TableError> {
        if self.shard != InodeId::ROOT.shard() {
            return Ok(());
        }
        let root = pb::DirectoryRow { owner: InodeId::ROOT.0, mode: 0o755, ..Default::default() };
        tx.put(schema::directory_key(InodeId::ROOT), root.encode_to_vec())
    }

    /// `command` is an encoded [`pb::ShardCommand`], the reply an encoded [`pb::WriteReply`] with one
    /// result per operation. Operation i happens at `time + i`.
    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<Self::Effect>, TableError> {
        let (results, effects) = match pb::ShardCommand::decode_slice(command) {
            Ok(command) if command.ops.len() <= BATCH_OPS_MAX => {
                tx.with_dyn(|tx| self.apply_all(tx, time, command))?
            }
            _ => {
                let error = ShardError::Malformed.with("command");
                (vec![result(time, pb::write_result::Result::Error(error))], Vec::new())
            }
        };
        let reply = pb::WriteReply { results };
        Ok(Outcome { reply: Bytes::from(reply.encode_to_vec()), effects })
    }
}

impl ShardMachine {
    fn apply_all(
        &self,
        tx: &mut Tx<'_>,
        time: Time,
        pb::ShardCommand { ops, by, reach, date }: pb::ShardCommand,
    ) -> Result<(Vec<pb::WriteResult>, Vec<Effect>), TableError> {
        let mut context = ApplyContext::new(self.shard, time, tx)?;
        (context.by, context.user) = (by, reach.as_ref().map_or(0, |reach| reach.number));
        context.reach.clone_from(&reach);
        context.date = (date != 0).then_some(Date(date));
        let mut results: Vec<pb::WriteResult> = Vec::with_capacity(ops.len());
        for (instant, mut op) in (time.0..=u64::MAX).chain(std::iter::repeat(u64::MAX)).zip(ops) {
            context.time = Time(instant);
            context.purged = pb::CollectReply::default();
            (context.token, context.queued) = (op.token, op.queued);
            if op.queued.is_some() && results.last().is_some_and(is_refusal) {
                op.refused = Some(ShardError::Changed.with("an earlier operation of the queue was refused"));
            }
            results.push(apply_one(&mut context, op, reach.as_ref())?);
        }
        Ok((results, context.finish()?))
    }
}

fn apply_one(
    context: &mut ApplyContext<'_, '_>,
    mut chosen: pb::ChosenOp,
    reach: Option<&pb::Reach>,
) -> Result<pb::WriteResult, TableError> {
    let mut op = chosen.op.take().and_then(|op| level::as_at(context.meta().level, op.op?));
    let beyond = reach.zip(op.as_mut()).and_then(|(reach, op)| context.check_reach(reach, op).err());
    let outcome = match (beyond.or(chosen.refused.take().map(OpError::Refused)), op) {
        (Some(stop), _) => settle(context.time, Err(stop)),
        (None, None) => settle(context.time, Err(ShardError::Malformed.with("operation").into())),
        (None, Some(op)) => {
            match context.check_holder(&op, &chosen).and_then(|()| context.check_quotas(&op, &chosen)) {
                Err(stop) => settle(context.time, Err(stop)),
                Ok(()) => dispatch(context, op, &chosen),
            }
        }
    }?;
    if let Some(domains) = chosen.domains.filter(|_| !is_refusal(&outcome)) {
        context.learn_domains(&domains)?;
    }
    Ok(outcome)
}

fn is_refusal(outcome: &pb::WriteResult) -> bool {
    matches!(outcome.result, Some(pb::write_result::Result::Error(_)))
}

fn settle(time: Time, answer: Answer) -> Result<pb::WriteResult, TableError> {
    match answer {
        Ok(answer) => Ok(result(time, answer)),
        Err(OpError::Refused(error)) => Ok(result(time, pb::write_result::Result::Error(error))),
        Err(OpError::Failed(error)) => Err(error),
    }
}

fn result(time: Time, result: pb::write_result::Result) -> pb::WriteResult {
    pb::WriteResult { result: Some(result), time: time.0 }
}

/// Calls an operation's handler with the arguments that the table of operations lists for it.
macro_rules! apply {
    ($module:ident $function:ident (op, choices) $context:ident $op:ident $choices:ident) => {
        ops::$module::$function($context, $op, $choices)
    };
    ($module:ident $function:ident (&op, choices) $context:ident $op:ident $choices:ident) => {
        ops::$module::$function($context, &$op, $choices)
    };
    ($module:ident $function:ident (op) $context:ident $op:ident $choices:ident) => {
        ops::$module::$function($context, $op)
    };
    ($module:ident $function:ident (&op) $context:ident $op:ident $choices:ident) => {
        ops::$module::$function($context, &$op)
    };
}

macro_rules! dispatch {
    (
        {
            $($name:ident $asker:ident $purpose:ident $on_full_disk:ident
                $module:ident::$function:ident $arguments:tt;)*
        }
        { $($own:ident $own_module:ident::$own_function:ident $own_arguments:tt;)* }
        { $($step:ident $number:literal $step_module:ident::$step_function:ident;)* }
    ) => {
        /// Runs an operation by dispatching on the table of operations in `eggs_proto`.
        fn dispatch(
            context: &mut ApplyContext<'_, '_>,
            op: Op,
            choices: &pb::ChosenOp,
        ) -> Result<pb::WriteResult, TableError> {
            let answer = match op {
                $(Op::$name(op) => apply!($module $function $arguments context op choices),)*
                $(Op::$own(op) => apply!($own_module $own_function $own_arguments context op choices),)*
                $(Op::$step(op) => {
                    return once(context, op.transaction, Step::$step, |context| {
                        ops::$step_module::$step_function(context, &op)
                    });
                })*
            };
            settle(context.time, answer)
        }
    };
}

eggs_proto::shard_writes!(dispatch);

/// Runs a coordinator step unless it already has an outcome, and records the outcome, including refusals
/// (SH-13). The coordinator acts on the first reply, so a retry or a late duplicate must never do what the
/// first attempt refused. A refusal caused by a write delegation is not recorded, because the coordinator
/// retries the step.
fn once(
    context: &mut ApplyContext<'_, '_>,
    transaction: u64,
    step: Step,
    run: impl FnOnce(&mut ApplyContext<'_, '_>) -> Answer,
) -> Result<pb::WriteResult, TableError> {
    if transaction == 0 {
        return settle(context.time, Err(ShardError::Malformed.with("a step without a transaction").into()));
    }
    if let Some(outcome) = context.outcome(transaction, step)? {
        return Ok(outcome);
    }
    if transaction < context.meta().transactions_floor {
        let error = ShardError::StaleSession.with(format_args!("transaction {transaction} has ended"));
        return settle(context.time, Err(error.into()));
    }
    let answer = run(context);
    let is_held = matches!(&answer, Err(OpError::Refused(error)) if error.held != 0);
    let outcome = settle(context.time, answer)?;
    if !is_held {
        context.remember(transaction, step, outcome.clone())?;
    }
    Ok(outcome)
}

impl ApplyContext<'_, '_> {
    /// Returns the recorded outcome of a step.
    pub fn outcome(&self, transaction: u64, step: Step) -> Result<Option<pb::WriteResult>, TableError> {
        match schema::get(&*self.tx, &schema::transaction_key(TransactionId(transaction), step))? {
            None => Ok(None),
            Some(pb::TransactionRow { outcome: Some(outcome) }) => Ok(Some(outcome)),
            Some(_) => Err(TableError("a transaction row without an outcome".to_owned())),
        }
    }

    /// Returns the inode that a step created, or 0.
    pub fn made_by(&self, transaction: u64, step: Step) -> Result<u64, TableError> {
        match self.outcome(transaction, step)?.and_then(|outcome| outcome.result) {
            Some(pb::write_result::Result::Link(reply)) => Ok(reply.inode),
            _ => Ok(0),
        }
    }

    fn remember(&mut self, transaction: u64, step: Step, outcome: pb::WriteResult) -> Result<(), TableError> {
        let row = pb::TransactionRow { outcome: Some(outcome) };
        self.put(schema::transaction_key(TransactionId(transaction), step), &row)
    }

    /// Forbids a step that is being undone but has not arrived yet. Otherwise a delayed step would run after
    /// its undo.
    pub fn forbid_if_late(&mut self, transaction: u64, step: Step) -> Result<(), TableError> {
        if self.outcome(transaction, step)?.is_some() {
            return Ok(());
        }
        let error = ShardError::StaleSession.with("undone before it came");
        self.remember(transaction, step, result(self.time, pb::write_result::Result::Error(error)))
    }
}
