//! The cluster itself: its hosts, disks, users and mounts, and fsck.

pub(crate) mod access_keys;
pub(crate) mod activity;
pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod events;
pub(crate) mod exports;
pub(crate) mod fsck;
pub(crate) mod grants;
pub(crate) mod history;
pub(crate) mod invitation;
pub(crate) mod members;
pub(crate) mod mounts;
pub(crate) mod share_links;
pub(crate) mod space;
pub(crate) mod user_groups;
pub(crate) mod users;
