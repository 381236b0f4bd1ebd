//! Tests that need only `eggsctl up`. Each module covers a feature in more depth than the quick tests have
//! time for.

mod access;
mod compat;
mod copies;
mod damage;
mod dead;
mod everyday;
mod exchange;
mod expiry;
mod fsck;
mod handovers;
mod held;
mod held_tree;
mod late_queue;
mod limits;
mod lineage;
mod links;
mod mishaps;
mod month_off;
mod placeholders;
mod publish;
mod quotas;
mod real_disks;
mod shared_holds;
mod snapshots;
mod sync;
mod terminal;
mod together;
mod totals;
mod trash;
mod verify;
mod watch;
