//! `find`: finds entries in directories and below them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use clap::{Args, ValueEnum};
use eggs_client::{Entry, ListOptions, Metadata, View, system_time};
use eggs_glob::Pattern;
use eggs_proto::{InodeId, InodeType, SpecialFile};
use serde::Serialize;

use crate::cli::{AtArg, JsonFlag};
use crate::context::{Context, failure};
use crate::failure::{Operands, Outcome};
use crate::moment::Moment;
use crate::output::{JsonAttributes, JsonPath, Out};
use crate::paths::{ClusterPath, behind_links};
use crate::tree::{self, Entered, Visitor};
use crate::{sizes, times};
use eggs_trees::TreePath;
use eggs_trees::glob;

/// Find files, links and directories
///
/// Prints the paths of everything that meets all conditions, in no particular order.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct Find {
    /// Names that match: `*.gz`, `[a-c]?`, `{one,two}`
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::typed)]
    name: Option<Pattern>,
    /// The same, ignoring upper and lower case
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::in_any_case)]
    iname: Option<Pattern>,
    /// Only this kind
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<Kind>,
    /// Files of at least this many bytes: 100, 10K, 1.5GiB
    #[arg(long, value_name = "SIZE", value_parser = sizes::typed)]
    min_size: Option<u64>,
    /// Files of at most this many bytes
    #[arg(long, value_name = "SIZE", value_parser = sizes::typed)]
    max_size: Option<u64>,
    /// Modified at this time or later
    #[arg(long = "newer", value_name = "TIME", value_parser = Moment::parse)]
    typed_newer: Option<Moment>,
    #[arg(skip)]
    newer: Option<SystemTime>,
    /// Modified before this time
    #[arg(long = "older", value_name = "TIME", value_parser = Moment::parse)]
    typed_older: Option<Moment>,
    #[arg(skip)]
    older: Option<SystemTime>,
    /// At most this far below PATH
    #[arg(long, value_name = "N")]
    max_depth: Option<u32>,
    /// End each path with a zero byte instead of a line feed: for `xargs -0`
    #[arg(short = '0', long, conflicts_with = "json")]
    null: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    json: JsonFlag,
    /// Where to look; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::paths::parser())]
    paths: Vec<ClusterPath>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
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
struct JsonFound {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(flatten)]
    attributes: JsonAttributes,
}

struct FindTree {
    view: View,
    find: Find,
    out: Mutex<Out>,
    command: &'static str,
}

struct Node {
    path: TreePath,
    inode: InodeId,
    depth: u32,
}

impl Find {
    pub async fn run(mut self, context: &Context) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        for (typed, limit) in [(&self.typed_newer, &mut self.newer), (&self.typed_older, &mut self.older)] {
            if let Some(typed) = typed {
                *limit = Some(typed.of_file(view.client(), &self.paths).await?);
            }
        }
        let (paths, json) = (glob::expand(&view, &self.paths).await?, self.json.json);
        let (out, command) = (Mutex::new(context.out()), context.command);
        let finder = Arc::new(FindTree { view, find: self, out, command });
        let mut operands = Operands::new(context.command);
        for path in paths {
            operands.note(finder.operand(&path).await)?;
        }
        let mut out = finder.out();
        if json {
            out.json_end()?;
        }
        out.flush()?;
        operands.finish()
    }

    fn matches(&self, name: &[u8], found: &Metadata) -> bool {
        let named = |pattern: &Option<Pattern>| pattern.as_ref().is_none_or(|pattern| pattern.matches(name));
        let kind = match (found.special_file(), found.kind) {
            (Some(SpecialFile::Fifo), _) => Kind::Fifo,
            (Some(SpecialFile::Socket), _) => Kind::Socket,
            (Some(SpecialFile::CharacterDevice), _) => Kind::CharacterDevice,
            (Some(SpecialFile::BlockDevice), _) => Kind::BlockDevice,
            (None, InodeType::File) => Kind::File,
            (None, InodeType::Directory) => Kind::Directory,
            (None, InodeType::Symlink) => Kind::Link,
        };
        let sized = (self.min_size.is_none() && self.max_size.is_none())
            || (found.is_file()
                && self.min_size.is_none_or(|least| found.size >= least)
                && self.max_size.is_none_or(|most| found.size <= most));
        let modified = system_time(found.mtime);
        named(&self.name)
            && named(&self.iname)
            && self.kind.is_none_or(|wanted| wanted == kind)
            && sized
            && self.newer.is_none_or(|since| modified.is_some_and(|modified| modified >= since))
            && self.older.is_none_or(|until| modified.is_some_and(|modified| modified < until))
    }
}

impl FindTree {
    fn out(&self) -> MutexGuard<'_, Out> {
        self.out.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn operand(self: &Arc<Self>, path: &ClusterPath) -> Outcome {
        let real = behind_links(&self.view, path).await?;
        let found = self.view.stat(real.as_bytes()).await.map_err(|error| failure(path, error))?;
        let tree_path = TreePath::from(path);
        if self.find.matches(path.name().unwrap_or(b"/"), &found) {
            self.print(&tree_path, &found)?;
        }
        if !found.is_directory() {
            return Ok(());
        }
        let root = Node { path: tree_path, inode: found.inode, depth: 1 };
        tree::visit(self.clone(), vec![root], self.command).await
    }

    fn print(&self, path: &TreePath, found: &Metadata) -> Outcome {
        let path = path.to_bytes();
        let mut out = self.out();
        if self.find.json.json {
            return out.json_row(&JsonFound {
                path: JsonPath::of(&path),
                inode: found.inode.to_string(),
                kind: found.inode.type_name(),
                attributes: JsonAttributes::of(found),
            });
        }
        if self.find.null {
            return out.bytes(&[&path[..], b"\0"].concat());
        }
        out.named_line("", &path, Some(found.kind), b"")
    }

    fn look_at(&self, node: &Node, entry: &Entry) -> Outcome {
        match &entry.metadata {
            Some(found) if self.find.matches(&entry.name, found) => {
                self.print(&node.path.join(&entry.name), found)
            }
            // Gone since it was listed.
            _ => Ok(()),
        }
    }
}

impl Visitor for FindTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let mut entered = Entered { children: Vec::new(), broken: false };
        let depth_max = self.find.max_depth.unwrap_or(u32::MAX);
        if node.depth > depth_max {
            return Ok(entered);
        }
        let options = ListOptions { attributes: true, ..ListOptions::default() };
        let mut listing = self.view.list_inode(node.inode, options);
        while let Some(page) =
            tree::next_page(&mut listing, &node.path, self.command, &mut entered.broken).await?
        {
            for entry in page {
                self.look_at(node, &entry)?;
                if entry.target.is_directory() && node.depth < depth_max {
                    let path = node.path.join(&entry.name);
                    entered.children.push(Node { path, inode: entry.target, depth: node.depth + 1 });
                }
            }
        }
        Ok(entered)
    }

    async fn leave(&self, _: &Node, _: bool) -> Outcome {
        Ok(())
    }
}
