//! One file per operation. Each checks everything first and writes last, so that a refusal changes
//! nothing (SH-11).
//!
//! [`eggs_proto::shard_writes`] names the function of each operation.

pub(crate) mod abandon_eden;
mod check_area;
pub(crate) mod collect;
pub(crate) mod collect_attributes;
pub(crate) mod count_entries;
pub(crate) mod count_spans;
pub(crate) mod create_directories;
pub(crate) mod create_directory;
pub(crate) mod exchange;
pub(crate) mod exchange_edge;
pub(crate) mod expire_eden;
pub(crate) mod extend_eden;
pub(crate) mod forget_garbage;
pub(crate) mod forget_transactions;
pub(crate) mod hard_link;
pub(crate) mod hold_files;
pub(crate) mod lend;
pub(crate) mod link_eden;
pub(crate) mod link_edge;
pub(crate) mod local_exchange;
pub(crate) mod local_mkdir;
pub(crate) mod local_move;
pub(crate) mod local_rmdir;
pub(crate) mod lock_dead_edge;
pub(crate) mod lock_directory;
pub(crate) mod lock_edge;
pub(crate) mod mark_area;
pub(crate) mod place_replacements;
pub(crate) mod propagate_totals;
pub(crate) mod purge;
pub(crate) mod purge_directory;
pub(crate) mod purge_file;
pub(crate) mod put_small;
pub(crate) mod record_scrub;
pub(crate) mod remove_directory;
pub(crate) mod rename;
pub(crate) mod replace_blocks;
pub(crate) mod return_loans;
pub(crate) mod revive_directory;
pub(crate) mod set_attributes;
pub(crate) mod set_level;
pub(crate) mod set_owner;
pub(crate) mod set_owners;
pub(crate) mod set_policy;
pub(crate) mod set_quota;
pub(crate) mod set_retention;
pub(crate) mod set_sharing;
pub(crate) mod set_successor;
pub(crate) mod set_tiers;
pub(crate) mod settle_edge;
pub(crate) mod skip_numbers;
pub(crate) mod start_eden;
pub(crate) mod swap_blocks;
pub(crate) mod swap_contents;
pub(crate) mod swap_span;
pub(crate) mod take_numbers;
pub(crate) mod undelete;
pub(crate) mod unlink;
pub(crate) mod unlink_edge;
pub(crate) mod unmark;
pub(crate) mod visited;

pub(crate) use crate::holds;
pub(crate) use crate::leases::{self, keys, locks, readers};
