//! Tests of the shard's state machine through the doors its users come by: prepare, apply, read.

mod before;
mod collect;
mod dead;
mod fsck;
mod garbage;
mod golden;
mod horizon;
mod hostile;
mod leases;
mod links;
mod loans;
mod local;
mod model;
mod name_index;
mod operations;
mod past;
mod reads;
mod repair;
mod reserved;
mod shapes;
mod shared_holds;
mod steps;
mod support;
mod tiers;
mod totals;
mod writing;
