//! Paths as operands of commands.

use clap::builder::{OsStringValueParser, TypedValueParser};
pub use eggs_trees::path::{ClusterPath, IN_CLUSTER, behind_links, escape, marked, quoted};

/// For clap: a relative path is wrong usage, with the fix in the message.
pub fn parser() -> impl TypedValueParser<Value = ClusterPath> {
    OsStringValueParser::new().try_map(|typed| ClusterPath::typed(&typed))
}
