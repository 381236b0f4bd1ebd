//! Roles as people type them.

use clap::ValueEnum;
use eggs_client::{ClusterRole, UserRole};
use eggs_proto::names::GROUP_PREFIX;

use crate::failure::Failure;

/// In the cluster.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum TypedRole {
    /// Has only what `eggsctl grant` gives it
    None,
    /// Reads files, names and history
    Reader,
    /// Also changes and deletes files
    Writer,
    /// Also purges, and changes the cluster and retention
    Admin,
}

/// In a directory.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum GrantedRole {
    /// Reads files, names and history
    Reader,
    /// Also changes and deletes files
    Writer,
    /// Also purges, and changes retention
    Admin,
}

impl From<TypedRole> for ClusterRole {
    fn from(typed: TypedRole) -> ClusterRole {
        match typed {
            TypedRole::None => ClusterRole::None,
            TypedRole::Reader => UserRole::Reader.into(),
            TypedRole::Writer => UserRole::Writer.into(),
            TypedRole::Admin => UserRole::Admin.into(),
        }
    }
}

impl From<GrantedRole> for UserRole {
    fn from(typed: GrantedRole) -> UserRole {
        match typed {
            GrantedRole::Reader => UserRole::Reader,
            GrantedRole::Writer => UserRole::Writer,
            GrantedRole::Admin => UserRole::Admin,
        }
    }
}

/// Adds how a group is written to the refusal of an unknown `user`. Whether there is such a group, only the cluster's admins may ask.
pub fn or_group(failure: Failure, user: &str) -> Failure {
    match failure {
        Failure::Refused { subject, reason } if reason.contains(&format!("there is no user {user}")) => {
            Failure::refused(subject, format!("{reason}; for a group, write {GROUP_PREFIX}{user}"))
        }
        failure => failure,
    }
}

/// The column STATE of a grant or an access key.
pub fn state(is_found: Option<bool>, is_ready: bool) -> &'static str {
    match (is_found, is_ready) {
        (None, _) => "path not checked",
        (Some(false), _) => "moved or deleted",
        (Some(true), false) => "being marked",
        (Some(true), true) => "ready",
    }
}
