//! `diff`: what has changed between two instants.

use clap::Args;
use eggs_proto::Time;
use eggs_trees::path::escape;
use eggs_trees::{Change, ClusterPath, Difference, Event, Moment, TreePath, times};
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::Context;
use crate::failure::Outcome;
use crate::output::JsonPath;

/// Print what has changed between two times or snapshots
///
/// Each line has `added`, `removed`, `modified`, `attributes` or `moved`, a tab, and the path. A directory ends with `/`.
/// What came and went in between is not printed; `eggsctl log` has that. Only directories in which something has
/// changed are read.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct Diff {
    /// The earlier time, or the name of a snapshot
    #[arg(long, visible_alias = "since", value_name = "TIME", value_parser = crate::moment::typed)]
    from: Moment,
    /// The later one; the default is now
    #[arg(long, value_name = "TIME", value_parser = crate::moment::typed)]
    to: Option<Moment>,
    #[command(flatten)]
    json: JsonFlag,
    /// A directory or a file
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::args::path())]
    path: ClusterPath,
}

#[derive(Debug, Serialize)]
struct JsonDifference {
    change: &'static str,
    #[serde(flatten)]
    path: JsonPath,
    from: Option<JsonPath>,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    size_before: u64,
    size: u64,
}

impl Diff {
    pub async fn run(self, context: &Context) -> Outcome {
        let (client, paths) = (context.client().await?, std::slice::from_ref(&self.path));
        let from = self.from.past(client, paths).await?;
        let to = match &self.to {
            Some(to) => to.past(client, paths).await?,
            None => Time::ZERO,
        };
        let json = self.json.json;
        let trees = context.printing(client, move |out, event| {
            let Event::Differs(&Difference {
                change,
                ref path,
                ref moved_from,
                inode,
                size_before,
                size,
                ..
            }) = event
            else {
                return Ok(());
            };
            let (change, path, from) =
                (word(change), path.to_bytes(), moved_from.as_ref().map(TreePath::to_bytes));
            if json {
                let (path, from) = (JsonPath::of(&path), from.map(|from| JsonPath::of(&from)));
                let (kind, inode) = (inode.type_name(), inode.to_string());
                return out.json_row(&JsonDifference { change, path, from, inode, kind, size_before, size });
            }
            let end = if inode.is_directory() && path != b"/" { "/" } else { "" };
            let from = from.map(|from| format!("{}{end} -> ", escape(&from))).unwrap_or_default();
            out.named_line(&format!("{change}\t{from}"), &path, inode.kind(), end.as_bytes())
        });
        context.out.summary(trees.diff(&self.path, from, to).await)?;
        if json { context.out.json_end() } else { Ok(()) }
    }
}

fn word(change: Change) -> &'static str {
    match change {
        Change::Added => "added",
        Change::Removed => "removed",
        Change::Modified => "modified",
        Change::Attributes => "attributes",
        Change::Moved => "moved",
    }
}
