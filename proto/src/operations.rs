//! A single table of all shard operations: who may request each, its other static properties, and the
//! function in `shard/core` that runs it.
//!
//! A new operation needs a message in `shard.proto` and a line here. The code does not compile without the
//! line, or if a write has no feature level in `shard/core/src/level.rs`. The tables are macros because
//! clients need the permissions, but do not have the functions. Each crate passes a macro that generates what
//! it needs from the table.
//!
//! The required permission is a constant of [`Needs`], and an operation's purpose is a constant of
//! `access::purpose`. For a few operations, both depend on the request's contents.

use crate::access::{Needs, Role, purpose};
use crate::locked::{BREAKING_LOCKS, breaks_locks};
use crate::pb::{self, PolicyKind, shard_request, write_op};

/// The table of requests to shards.
///
/// The first block lists the requests that one shard answers from its rows. Its columns are the operation,
/// its name in metrics, how a host reads the current state for it (a `Present` of `shard/core`), the required
/// permission, and the function. The second block lists the requests that the service handles specially.
#[macro_export]
macro_rules! shard_requests {
    ($with:ident) => {
        $with! {
            {
                Stat              "stat"                Brief  READER    read::stat(shard, view, op);
                GetSpans          "get_spans"           Long   by_state  read::get_spans(shard, view, op);
                List              "list"                Long   READER    list::list(shard, view, op);
                ListEden          "list_eden"           Long   READER    read::list_eden(view, op);
                // The reader role is enough, because the caller must also have the cookie of the file's
                // writer.
                StatEden          "stat_eden"           Long   READER    read::stat_eden(shard, view, op);
                Check             "check"               Long   READER    read::check_rows(shard, view, op);
                OpenMany          "open_many"           Long   READER    read::open_many(shard, view, op);
                GetPieces         "get_pieces"          Long   READER    pieces::get(shard, view, op);
                ListLoans         "list_loans"          Long   READER    loans::list(shard, view, op);
                GetLoanStates     "get_loan_states"     Long   READER    loans::states(shard, view, op);
                ListMarked        "list_marked"         Long   DAEMON    pieces::list_marked(view, op);
                GetSharing        "get_sharing"         Long   READER    loans::sharing(shard, view, op);
                ListWaiting       "list_waiting"        Long   DAEMON    waiting::list(view, op);
                // The service keeps the request pending until the reply has something new.
                AwaitChange       "await_change"        Long   READER    leases::changes(shard, view, op);
                TestLock          "test_lock"           Brief  READER    locks::test(shard, view, op);
                ListKeys          "list_keys"           Long   READER    keys::list(shard, view, op);
                ListFiles         "list_files"          Long   DAEMON    stored::list_files(view, op);
                ListServiceFiles  "list_service_files"  Long   DAEMON    stored::list_service_files(view, op);
                ListUnderSpread   "list_under_spread"   Long   DAEMON    shapes::list(view, op);
                GetPlaces         "get_places"          Long   READER    places::get(shard, view, op);
                ListPolicies      "list_policies"       Long   DAEMON    places::list_policies(view, op);
                GetTotals         "get_totals"          Long   READER    totals::get(shard, view, op);
                ListChildren      "list_children"       Long   READER    totals::list_children(shard, view, op);
            }
            {
                Walk              "walk"                Brief  READER;
                ListGarbage       "list_garbage"        Old    DAEMON;
                ListDue           "list_due"            Old    DAEMON;
                ListUntold        "list_untold"         Long   READER;
                // This request is answered from the leader's memory.
                AwaitRecall       "await_recall"        Brief  READER;
                // These three requests read no rows for the caller, and are classified as `Long` reads.
                ReadLog           "read_log"            Long   DAEMON;
                Status            "status"              Long   READER;
                Write             "write"               Long   any_of_its_operations;
            }
        }
    };
}

/// The table of changes to a shard, which are the operations of a `Write`.
///
/// The first block lists client operations. Its columns are the operation, the required permission, the
/// purpose, the behaviour while a metadata disk is almost full, and the function. The second block lists the
/// operations that only daemons request, and the third the steps of the coordinator's transactions. Both need
/// the secret, and a full disk does not stop them. A shard remembers the outcome of a step under the step's
/// field number in `WriteOp`.
#[macro_export]
macro_rules! shard_writes {
    ($with:ident) => {
        $with! {
            {
                StartEden      WRITER       WRITE               refused  start_eden::apply(op, choices);
                ExtendEden     WRITER       WRITE               no_data  extend_eden::apply(op, choices);
                CertifyEarly   WRITER       WRITE               works    extend_eden::certify_early(op, choices);
                ReplaceBlocks  WRITER       WRITE               refused  replace_blocks::apply(&op, choices);
                LinkEden       WRITER       WRITE               refused  link_eden::apply(&op, choices);
                AbandonEden    WRITER       WRITE               works    abandon_eden::apply(&op);
                PutSmall       WRITER       WRITE               refused  put_small::apply(op);
                Rename         WRITER       CHANGE_DIRECTORIES  refused  rename::apply(&op);
                Exchange       WRITER       CHANGE_DIRECTORIES  refused  exchange::apply(&op);
                Unlink         WRITER       CHANGE_DIRECTORIES  works    unlink::apply(&op);
                HardLink       WRITER       CHANGE_DIRECTORIES  refused  hard_link::apply(&op);
                MarkLink       WRITER       CHANGE_DIRECTORIES  works    hard_link::mark(&op);
                SetAttributes  WRITER       WRITE               refused  set_attributes::apply(op);
                SetPolicy      of_its_kind  of_its_kind         refused  set_policy::apply(op);
                SetRetention   ADMIN        KEEP_PAST           works    set_retention::apply(&op);
                Undelete       WRITER       CHANGE_DIRECTORIES  refused  undelete::apply(&op);
                Purge          by_removal   by_removal          works    purge::apply(&op);
                AddMarker      WRITER       CHANGE_DIRECTORIES  works    add_marker::apply(&op);
                DropVersion    WRITER       CHANGE_DIRECTORIES  works    drop_version::apply(&op);
                LockVersion    WRITER       WRITE               works    lock_version::apply(&op);
                SetSharing     ADMIN        SHARE               works    set_sharing::apply(&op);
                SetTiers       WRITER       WRITE               refused  set_tiers::apply(&op);
                SetQuota       ADMIN        SET_QUOTAS          works    set_quota::apply(&op);
                Lend           WRITER       WRITE               refused  lend::apply(&op);
                ReturnLoans    ADMIN        PURGE               works    return_loans::apply(&op);
                TrustLoans     ADMIN        PURGE               works    return_loans::trust(&op);
                LocalMkdir     WRITER       CHANGE_DIRECTORIES  refused  local_mkdir::apply(&op);
                LocalRmdir     WRITER       CHANGE_DIRECTORIES  works    local_rmdir::apply(&op);
                LocalMove      WRITER       CHANGE_DIRECTORIES  works    local_move::apply(&op);
                LocalExchange  WRITER       CHANGE_DIRECTORIES  works    local_exchange::apply(&op);
                TakeNumbers    WRITER       WRITE               refused  take_numbers::apply(&op);
                HoldFiles      READER       WRITE               works    hold_files::apply(&op);
                // A program may need a lock in order to free space.
                TakeHold       WRITER       WRITE               refused  holds::take(&op);
                ReleaseHolds   WRITER       WRITE               works    holds::release(&op);
                ReserveInodes  WRITER       WRITE               works    holds::reserve(&op);
                TakeLease      WRITER       LOCK                works    leases::take(op);
                RenewLease     WRITER       LOCK                works    leases::renew(&op);
                EndLease       WRITER       LOCK                works    leases::end(&op);
                SetLock        WRITER       LOCK                works    locks::set(&op);
                PutKey         WRITER       CHANGE_KEYS         refused  keys::put(op);
                RemoveKey      WRITER       CHANGE_KEYS         works    keys::remove(&op);
                ExpireEden     WRITER       WRITE               refused  expire_eden::apply(&op);
                TakeReaderLease READER      READ                works    readers::take(op);
                EndReaderLease READER       READ                works    readers::end(&op);
            }
            {
                // Operations of the janitor.
                PlaceReplacements   place_replacements::apply(&op, choices);
                SwapBlocks          swap_blocks::apply(&op, choices);
                SwapContents        swap_contents::apply(&op, choices);
                SwapSpan            swap_span::apply(&op, choices);
                MoveToBlocks        move_to_blocks::apply(&op, choices);
                RecordScrub         record_scrub::apply(&op);
                ForgetGarbage       forget_garbage::apply(&op);
                Unmark              unmark::apply(&op);
                Collect             collect::apply(&op);
                Visited             visited::apply(&op);
                CollectAttributes   collect_attributes::apply(&op);
                CountIn             propagate_totals::count_in(&op);
                TellTotals          propagate_totals::apply(op);
                Told                propagate_totals::propagated(&op);
                CountEntries        count_entries::apply(&op);
                MarkArea            mark_area::apply(&op);
                SetSuccessor        set_successor::apply(&op);
                // Operations of the coordinator.
                ForgetTransactions  forget_transactions::apply(&op);
                // Operations of the shard's own leader. No caller may request them.
                SetLevel            set_level::apply(&op);
                ExpireLease         leases::expire(&op);
                ExpireReaderLease   readers::expire(&op);
                RecallHold          holds::recall(&op);
                CountSpans          count_spans::apply(&op);
                // This operation is written directly into the log of a stopped metadata daemon. No caller may
                // request it.
                SkipNumbers         skip_numbers::apply(&op);
            }
            {
                CreateDirectory     20  create_directory::apply;
                DiscardDirectory    21  create_directory::undo;
                LockDirectory       22  lock_directory::apply;
                UnlockDirectory     23  lock_directory::undo;
                LockEdge            24  lock_edge::apply;
                UnlockEdge          25  lock_edge::undo;
                LinkEdge            26  link_edge::apply;
                UnlinkEdge          27  unlink_edge::apply;
                SetOwner            28  set_owner::apply;
                RemoveDirectory     30  remove_directory::apply;
                CreateDirectories   32  create_directories::apply;
                DiscardDirectories  33  create_directories::undo;
                ExchangeEdge        34  exchange_edge::apply;
                SettleEdge          35  settle_edge::apply;
                SetOwners           36  set_owners::apply;
                ReviveDirectory     42  revive_directory::apply;
                UndeleteEdge        43  undelete::step;
                LockDeadEdge        44  lock_dead_edge::apply;
                FreeDeadEdge        45  lock_dead_edge::free;
                PurgeDeadEdge       46  purge::step;
                PurgeFile           47  purge_file::apply;
                PurgeDirectory      48  purge_directory::apply;
            }
        }
    };
}

impl shard_request::Op {
    /// Returns whether a grant can substitute for a cluster-wide role for this operation. The other
    /// operations show or change more than one access area contains.
    pub fn is_open_to_grants(&self) -> bool {
        use write_op::Op as Write;
        match self {
            Self::ListEden(_) | Self::Check(_) | Self::GetLoanStates(_) | Self::Status(_) => false,
            Self::Write(write)
                if write.ops.iter().any(|op| {
                    matches!(op.op, Some(Write::ReturnLoans(_) | Write::TrustLoans(_) | Write::ExpireEden(_)))
                }) =>
            {
                false
            }
            _ => !self.needs().secret,
        }
    }

    /// Returns whether the request may be sent over a stream of calls, because its reply is short and the
    /// leader does not keep it pending.
    pub fn is_short(&self) -> bool {
        matches!(self, Self::Walk(_) | Self::Stat(_) | Self::Write(_))
    }
}

/// Expands a table entry to the permission that an operation needs.
macro_rules! needs {
    // Only repair may see a partly written file.
    (by_state $op:ident) => {
        if $op.in_writing { Needs::DAEMON } else { Needs::READER }
    };
    // 0.1.0 programs use this operation to set how long history is kept, which is otherwise done by
    // `SetRetention`.
    (of_its_kind $op:ident) => {
        if $op.kind() == PolicyKind::PolicySnapshot { Needs::ADMIN } else { Needs::WRITER }
    };
    (by_removal $op:ident) => {
        if breaks_locks($op.removal.as_ref()) { Needs::DAEMON } else { Needs::ADMIN }
    };
    (any_of_its_operations $op:ident) => {
        $op.ops
            .iter()
            .filter_map(|op| op.op.as_ref())
            .map(write_op::Op::needs)
            .fold(Needs::READER, Needs::and)
    };
    ($needs:ident $op:ident) => {{
        let _ = $op;
        Needs::$needs
    }};
}

/// Expands a table entry to a write's purpose, as worded in refusals.
macro_rules! purpose {
    (of_its_kind $op:ident) => {
        if $op.kind() == PolicyKind::PolicySnapshot { purpose::KEEP_PAST } else { purpose::WRITE }
    };
    (by_removal $op:ident) => {
        if breaks_locks($op.removal.as_ref()) { BREAKING_LOCKS } else { purpose::PURGE }
    };
    ($purpose:ident $op:ident) => {{
        let _ = $op;
        purpose::$purpose
    }};
}

/// Expands a table entry to whether a write is refused while a disk is almost full.
macro_rules! needs_room {
    (refused $op:ident) => {{
        let _ = $op;
        true
    }};
    (works $op:ident) => {{
        let _ = $op;
        false
    }};
    // Only extending the deadline of a file is allowed.
    (no_data $op:ident) => {
        $op.span.is_some() || $op.certify.is_some() || $op.pieces.is_some() || !$op.lenders.is_empty()
    };
}

macro_rules! requests {
    (
        {
            $($read:ident $read_name:literal $present:ident $reader:ident
                $module:ident::$function:ident $arguments:tt;)*
        }
        { $($other:ident $other_name:literal $other_present:ident $asker:ident;)* }
    ) => {
        impl shard_request::Op {
            /// Returns the operation's name for metrics.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$read(_) => $read_name,)*
                    $(Self::$other(_) => $other_name,)*
                }
            }

            pub fn needs(&self) -> Needs {
                match self {
                    $(Self::$read(op) => needs!($reader op),)*
                    $(Self::$other(op) => needs!($asker op),)*
                }
            }
        }
    };
}

macro_rules! writes {
    (
        {
            $($name:ident $asker:ident $purpose:ident $on_full_disk:ident
                $module:ident::$function:ident $arguments:tt;)*
        }
        { $($own:ident $own_module:ident::$own_function:ident $own_arguments:tt;)* }
        { $($step:ident $number:literal $step_module:ident::$step_function:ident;)* }
    ) => {
        impl write_op::Op {
            /// Returns the operation's human-readable name.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => stringify!($name),)*
                    $(Self::$own(_) => stringify!($own),)*
                    $(Self::$step(_) => stringify!($step),)*
                }
            }

            pub fn needs(&self) -> Needs {
                match self {
                    $(Self::$name(op) => needs!($asker op),)*
                    $(Self::$own(_) => Needs::DAEMON,)*
                    $(Self::$step(_) => Needs::DAEMON,)*
                }
            }

            fn purpose(&self) -> &'static str {
                match self {
                    $(Self::$name(op) => purpose!($purpose op),)*
                    $(Self::$own(_) => purpose::MAINTAIN,)*
                    $(Self::$step(_) => purpose::MAINTAIN,)*
                }
            }

            /// Returns whether clients are refused this operation while a metadata disk is almost full.
            pub fn needs_room(&self) -> bool {
                match self {
                    $(Self::$name(op) => needs_room!($on_full_disk op),)*
                    $(Self::$own(_) => false,)*
                    $(Self::$step(_) => false,)*
                }
            }
        }
    };
}

impl shard_request::Op {
    /// Returns the operation's name for the audit log. For a batch, this is the operation that needs the
    /// highest role.
    pub fn operation(&self) -> &'static str {
        let Self::Write(write) = self else { return self.name() };
        most_privileged_op(write).map_or("write", write_op::Op::name)
    }

    /// Returns the request's purpose, as worded in refusals. For a batch, this is the purpose of the
    /// operation that needs the highest role.
    pub fn purpose(&self) -> &'static str {
        match self {
            Self::Write(write) => most_privileged_op(write).map_or(purpose::WRITE, write_op::Op::purpose),
            _ if self.needs().role == Role::Daemon => purpose::MAINTAIN,
            _ => purpose::READ,
        }
    }
}

fn most_privileged_op(write: &pb::Write) -> Option<&write_op::Op> {
    write.ops.iter().filter_map(|op| op.op.as_ref()).max_by_key(|op| op.needs().role)
}

shard_requests!(requests);
shard_writes!(writes);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_admins_set_history_retention() {
        let needs = |op| {
            let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() };
            shard_request::Op::Write(write).needs()
        };
        let policy = |kind: PolicyKind| {
            needs(write_op::Op::SetPolicy(pb::SetPolicy { kind: kind.into(), ..Default::default() }))
        };
        assert_eq!(policy(PolicyKind::PolicySnapshot), Needs::ADMIN);
        assert_eq!(needs(write_op::Op::SetRetention(pb::SetRetention::default())), Needs::ADMIN);
        for kind in [PolicyKind::PolicySpan, PolicyKind::PolicyBlock, PolicyKind::PolicyStripe] {
            assert_eq!(policy(kind), Needs::WRITER, "{kind:?}");
        }
    }

    #[test]
    fn full_disk_still_allows_rmdir_and_moves() {
        use write_op::Op;
        assert!(!Op::LocalRmdir(pb::LocalRmdir::default()).needs_room());
        assert!(!Op::LocalMove(pb::LocalMove::default()).needs_room());
        assert!(!Op::LocalExchange(pb::LocalExchange::default()).needs_room());
        assert!(Op::LocalMkdir(pb::LocalMkdir::default()).needs_room());
    }

    #[test]
    fn full_disk_allows_extending_deadlines_but_not_files() {
        let extend = |span| write_op::Op::ExtendEden(pb::ExtendEden { span, ..Default::default() });
        assert!(!extend(None).needs_room());
        assert!(extend(Some(pb::NewSpan::default())).needs_room());
    }
}
