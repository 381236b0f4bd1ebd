//! Paths as operands of commands.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use clap::builder::{OsStringValueParser, TypedValueParser};
pub use eggs_trees::path::{ClusterPath, IN_CLUSTER, behind_links, escape, quoted, unescape};

use crate::failure::{Failure, Outcome};

/// For clap: a relative path is wrong usage, with the fix in the message.
pub fn parser() -> impl TypedValueParser<Value = ClusterPath> {
    OsStringValueParser::new().try_map(|typed| ClusterPath::typed(&typed))
}

/// The path in `eggs:/path`, for an operand that is not always a path in the cluster.
pub fn marked(typed: &OsStr) -> Option<&[u8]> {
    typed.as_bytes().strip_prefix(IN_CLUSTER.as_bytes()).filter(|path| path.starts_with(b"/"))
}

/// Refuses `eggs:/path` where a local path is expected, unless this host has a directory `eggs:` there.
pub fn check_local(typed: &OsStr) -> Outcome {
    if marked(typed).is_some() && !Path::new(IN_CLUSTER).is_dir() {
        let why = "a local path is expected; `eggsctl cp` copies within the cluster";
        return Err(Failure::refused(typed.display(), why));
    }
    Ok(())
}
