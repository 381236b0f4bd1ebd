//! Names and what they lead to: finding, listing and changing them.

mod areas;
pub(crate) mod breadth_first;
pub(crate) mod by_path;
pub(crate) mod changed;
pub(crate) mod directory;
pub(crate) mod file_time;
pub(crate) mod find_many;
mod inherit;
mod lineage;
pub(crate) mod listing;
pub(crate) mod locked;
pub(crate) mod locked_keys;
pub(crate) mod more_attributes;
pub(crate) mod path;
pub(crate) mod removals;
pub(crate) mod rename;
mod rename_over;
pub(crate) mod single_shard;
pub(crate) mod view;
pub(crate) mod walk;
pub(crate) mod walk_nofollow;
