//! Transactions on the real cores of the coordinator and the shards.

mod areas;
mod crash;
mod explore;
mod serial;
mod world;
