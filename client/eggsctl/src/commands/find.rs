//! `find`: finds entries in directories and below them.

use clap::{Args, ValueEnum};
use eggs_client::Client;
use eggs_proto::{InodeType, SpecialFile};
use eggs_trees::{ClusterPath, Event, FindOptions, Moment, Pattern, glob, sizes, times};
use serde::Serialize;

use crate::args::{AtArg, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::in_mount;
use crate::output::{JsonAttributes, JsonPath, json_time};

/// Find files, links and directories
///
/// Prints the paths of everything that meets all conditions, in no particular order.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct FindArgs {
    /// Only names that match this pattern: `*.gz`, `[a-c]?`, `{one,two}`
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::typed)]
    name: Option<Pattern>,
    /// Like --name, but case-insensitive
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::in_any_case)]
    iname: Option<Pattern>,
    /// Only entries of this type
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<FindEntryType>,
    /// Files of at least this many bytes: 100, 10K, 1.5GiB
    #[arg(long, value_name = "SIZE", value_parser = sizes::typed)]
    min_size: Option<u64>,
    /// Files of at most this many bytes
    #[arg(long, value_name = "SIZE", value_parser = sizes::typed)]
    max_size: Option<u64>,
    /// Modified at this time or later
    #[arg(long, value_name = "TIME", value_parser = crate::moment::typed)]
    newer: Option<Moment>,
    /// Modified before this time
    #[arg(long, value_name = "TIME", value_parser = crate::moment::typed)]
    older: Option<Moment>,
    /// Descend at most this many levels below PATH
    #[arg(long, value_name = "N")]
    max_depth: Option<u32>,
    /// Find deleted names instead of current ones, also inside deleted directories. `eggsctl undelete` restores
    /// them
    #[arg(long, conflicts_with = "at")]
    deleted: bool,
    /// End each path with a zero byte instead of a line feed: for `xargs -0`
    #[arg(short = '0', long, conflicts_with = "json")]
    null: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    json: JsonFlag,
    /// Where to look; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FindEntryType {
    #[value(alias = "f")]
    File,
    #[value(alias = "d")]
    Directory,
    #[value(alias = "l")]
    Link,
    #[value(alias = "p")]
    Fifo,
    #[value(alias = "s")]
    Socket,
    #[value(alias = "c")]
    CharacterDevice,
    #[value(alias = "b")]
    BlockDevice,
}

#[derive(Debug, Serialize)]
struct JsonMatch {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(flatten)]
    attributes: JsonAttributes,
    #[serde(flatten)]
    deletion: Option<JsonDeletion>,
}

#[derive(Debug, Serialize)]
struct JsonDeletion {
    died_at_ns: u64,
    died_at: Option<String>,
}

impl FindArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let options = self.options(view.client()).await?;
        let json = self.json.json;
        let null = self.null;
        let operands = if json { Vec::new() } else { in_mount::used() };
        let trees = context.printing(view.client(), move |out, event| {
            let (path, metadata, died_at) = match event {
                Event::Matched { path, metadata } => (path, metadata, None),
                Event::MatchedDeleted { path, metadata, died_at } => (path, metadata, Some(died_at)),
                _ => return Ok(()),
            };
            let path = in_mount::as_typed(&operands, path.to_bytes());
            if json {
                out.json_row(&JsonMatch {
                    path: JsonPath::of(&path),
                    inode: metadata.inode.to_string(),
                    kind: metadata.inode.type_name(),
                    attributes: JsonAttributes::of(metadata),
                    deletion: died_at.map(|at| JsonDeletion { died_at_ns: at.0, died_at: json_time(at) }),
                })
            } else if null {
                out.bytes(&[&path[..], b"\0"].concat())
            } else {
                out.named_line("", &path, Some(metadata.kind), b"")
            }
        });
        for path in &glob::expand(&view, &self.paths).await? {
            context.out.summary(trees.find(&view, path, &options).await)?;
        }
        if json { context.out.json_end() } else { Ok(()) }
    }

    async fn options(&self, client: &Client) -> Outcome<FindOptions> {
        let mut modified = [None, None];
        for (typed, limit) in [&self.newer, &self.older].into_iter().zip(&mut modified) {
            if let Some(typed) = typed {
                *limit = Some(typed.of_file(client, &self.paths).await?);
            }
        }
        let options = (self.name.iter().chain(&self.iname).cloned())
            .fold(FindOptions::new(), FindOptions::name)
            .min_size(self.min_size)
            .max_size(self.max_size)
            .modified_since(modified[0])
            .modified_before(modified[1])
            .max_depth(self.max_depth)
            .deleted(self.deleted);
        Ok(match self.kind {
            None => options,
            Some(FindEntryType::File) => options.kind(InodeType::File),
            Some(FindEntryType::Directory) => options.kind(InodeType::Directory),
            Some(FindEntryType::Link) => options.kind(InodeType::Symlink),
            Some(FindEntryType::Fifo) => options.special_file(SpecialFile::Fifo),
            Some(FindEntryType::Socket) => options.special_file(SpecialFile::Socket),
            Some(FindEntryType::CharacterDevice) => options.special_file(SpecialFile::CharacterDevice),
            Some(FindEntryType::BlockDevice) => options.special_file(SpecialFile::BlockDevice),
        })
    }
}
