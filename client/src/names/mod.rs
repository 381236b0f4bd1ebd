//! Names and what they lead to: finding, listing and changing them, and their past.

pub(crate) mod alone;
pub(crate) mod by_path;
pub(crate) mod dead;
pub(crate) mod directory;
pub(crate) mod file_time;
pub(crate) mod find_many;
pub(crate) mod listing;
pub(crate) mod lost;
pub(crate) mod more_attributes;
pub(crate) mod moves;
pub(crate) mod path;
pub(crate) mod publish;
pub(crate) mod rename;
pub(crate) mod replaced;
pub(crate) mod snapshots;
pub(crate) mod versions;
pub(crate) mod view;
pub(crate) mod walk;
