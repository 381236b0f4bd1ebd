//! The connection to the cluster: channels, the cluster map, logins, and the routing of requests to hosts.
//! This module does not deal with paths or files, and imports none of the crate's other module directories.

pub(crate) mod admission;
pub(crate) mod ask;
pub(crate) mod caches;
pub(crate) mod call;
pub(crate) mod holding;
pub(crate) mod hops;
pub(crate) mod in_use;
pub(crate) mod lease;
pub(crate) mod link_count;
pub(crate) mod login;
pub(crate) mod map;
pub(crate) mod offline;
pub(crate) mod passes;
pub(crate) mod peer;
pub(crate) mod placement_cache;
pub(crate) mod pool;
pub(crate) mod registry;
mod renewal;
mod request_limit;
pub(crate) mod requests;
pub(crate) mod sending;
pub(crate) mod shared;
pub(crate) mod shared_holds;
pub(crate) mod tickets;
pub(crate) mod token;
pub(crate) mod visitors;
