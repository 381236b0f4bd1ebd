//! Roles on the command line.

use clap::ValueEnum;
use eggs_client::{ClusterRole, UserRole};
use eggs_proto::names::GROUP_PREFIX;

use crate::failure::CommandFailure;

/// A role in the whole cluster.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum ClusterRoleArg {
    /// Has only what `eggsctl grant` gives it
    None,
    /// Reads files, names and history
    Reader,
    /// Reads, changes and deletes files
    Writer,
    /// Has a writer's rights, and also purges, and changes the cluster and retention
    Admin,
}

/// A role in a directory.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum GrantedRole {
    /// Reads files, names and history
    Reader,
    /// Reads, changes and deletes files
    Writer,
    /// Has a writer's rights, and also purges, and changes retention
    Admin,
}

impl From<ClusterRoleArg> for ClusterRole {
    fn from(typed: ClusterRoleArg) -> ClusterRole {
        match typed {
            ClusterRoleArg::None => ClusterRole::None,
            ClusterRoleArg::Reader => UserRole::Reader.into(),
            ClusterRoleArg::Writer => UserRole::Writer.into(),
            ClusterRoleArg::Admin => UserRole::Admin.into(),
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

/// Appends a hint about the group syntax to the error for an unknown `user`. The hint does not check whether
/// such a group exists, because only cluster admins may query that.
pub fn or_group(failure: CommandFailure, user: &str) -> CommandFailure {
    match failure {
        CommandFailure::Refused { subject, reason }
            if reason.contains(&format!("there is no user {user}")) =>
        {
            CommandFailure::refused(subject, format!("{reason}; for a group, write {GROUP_PREFIX}{user}"))
        }
        failure => failure,
    }
}

/// Returns the STATE column for a grant or an access key.
pub fn state(is_found: Option<bool>, is_ready: bool) -> &'static str {
    match (is_found, is_ready) {
        (None, _) => "path not checked",
        (Some(false), _) => "moved or deleted",
        (Some(true), false) => "being marked",
        (Some(true), true) => "ready",
    }
}
