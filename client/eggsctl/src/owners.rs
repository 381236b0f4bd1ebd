//! Converts between the ids of users and groups and their names on this host. It runs `getent`, which also finds
//! names from LDAP and similar sources.

use std::collections::BTreeMap;
use std::process::Command;

use eggs_trees::path::escape;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerKind {
    User,
    Group,
}

impl OwnerKind {
    /// Returns the name and the id of the user or group that has `key` as its name or id.
    pub fn look_up(self, key: &str) -> Option<(String, u32)> {
        let database = if self == OwnerKind::User { "passwd" } else { "group" };
        let found = Command::new("getent").args([database, "--", key]).output().ok()?;
        let mut fields = std::str::from_utf8(&found.stdout).ok()?.split(':');
        Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
    }
}

/// The names that have been looked up so far.
#[derive(Debug, Default)]
pub struct OwnerNames(BTreeMap<(OwnerKind, u32), String>);

impl OwnerNames {
    /// Returns the name for an id, or the id itself if it has no name on this host.
    pub fn of(&mut self, kind: OwnerKind, id: u32) -> String {
        let look_up =
            || kind.look_up(&id.to_string()).map_or(id.to_string(), |(name, _)| escape(name.as_bytes()));
        self.0.entry((kind, id)).or_insert_with(look_up).clone()
    }
}
