//! `du`: the sizes of directories.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use clap::Args;
use eggs_client::{ListOptions, Metadata, View};
use eggs_proto::InodeId;
use serde::Serialize;

use crate::cli::{AtArg, HumanFlag, JsonFlag};
use crate::context::{Context, failure};
use crate::failure::{Operands, Outcome};
use crate::output::{JsonPath, Out};
use crate::paths::{ClusterPath, behind_links};
use crate::tree::{self, Entered, Visitor};
use eggs_trees::TreePath;
use eggs_trees::glob;

/// Print the sizes of directories
///
/// Adds up the sizes of files as they are read. On disks they take more space because of their redundancy, and deleted
/// files take space, too: `eggsctl df` prints how much is left. A directory is printed after those in it.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Du {
    /// Print only a sum for each PATH
    #[arg(short, long, conflicts_with = "max_depth")]
    summarize: bool,
    /// Print only directories at most this far below PATH
    #[arg(short = 'd', long, value_name = "N")]
    max_depth: Option<u32>,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    human: HumanFlag,
    #[command(flatten)]
    json: JsonFlag,
    /// Directories and files; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::paths::parser())]
    paths: Vec<ClusterPath>,
}

#[derive(Debug, Serialize)]
struct JsonSum {
    #[serde(flatten)]
    path: JsonPath,
    bytes: u64,
    /// The same number under its usual name.
    size: u64,
    files: u64,
    links: u64,
    directories: u64,
}

#[derive(Debug, Default)]
struct Sum {
    bytes: AtomicU64,
    files: AtomicU64,
    links: AtomicU64,
    /// Directories below this one.
    directories: AtomicU64,
}

impl Sum {
    fn count(&self, found: &Metadata) {
        self.bytes.fetch_add(if found.is_file() { found.size } else { 0 }, Relaxed);
        let counter = if found.is_symlink() { &self.links } else { &self.files };
        counter.fetch_add(1, Relaxed);
    }

    /// With the directory itself.
    fn add(&self, below: &Sum) {
        let pairs = [
            (&self.bytes, &below.bytes),
            (&self.files, &below.files),
            (&self.links, &below.links),
            (&self.directories, &below.directories),
        ];
        for (sum, below) in pairs {
            sum.fetch_add(below.load(Relaxed), Relaxed);
        }
        self.directories.fetch_add(1, Relaxed);
    }
}

struct SumTree {
    view: View,
    depth_max: u32,
    printer: Mutex<Printer>,
    command: &'static str,
}

struct Printer {
    out: Out,
    human: bool,
    json: bool,
}

struct Node {
    path: TreePath,
    inode: InodeId,
    depth: u32,
    sum: Arc<Sum>,
    above: Option<Arc<Sum>>,
}

impl Du {
    pub async fn run(self, context: &Context) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let paths = glob::expand(&view, &self.paths).await?;
        let printer = Printer { out: context.out(), human: self.human.human, json: self.json.json };
        let depth_max = if self.summarize { 0 } else { self.max_depth.unwrap_or(u32::MAX) };
        let (printer, command) = (Mutex::new(printer), context.command);
        let visitor = Arc::new(SumTree { view, depth_max, printer, command });
        let mut operands = Operands::new(context.command);
        for path in paths {
            let summed = visitor.clone().operand(&path).await;
            operands.note(summed)?;
        }
        let mut printer = visitor.printer();
        if self.json.json {
            printer.out.json_end()?;
        }
        printer.out.flush()?;
        operands.finish()
    }
}

impl SumTree {
    async fn operand(self: Arc<Self>, path: &ClusterPath) -> Outcome {
        let real = behind_links(&self.view, path).await?;
        let found = self.view.stat(real.as_bytes()).await.map_err(|error| failure(path, error))?;
        let (path, sum) = (TreePath::from(path), Arc::new(Sum::default()));
        if !found.is_directory() {
            sum.count(&found);
            return self.printer().print(&path, &sum);
        }
        let root = Node { path, inode: found.inode, depth: 0, sum, above: None };
        let command = self.command;
        tree::visit(self, vec![root], command).await
    }

    fn printer(&self) -> std::sync::MutexGuard<'_, Printer> {
        self.printer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Visitor for SumTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let mut entered = Entered { children: Vec::new(), broken: false };
        let options = ListOptions { attributes: true, ..ListOptions::default() };
        let mut listing = self.view.list_inode(node.inode, options);
        while let Some(page) =
            tree::next_page(&mut listing, &node.path, self.command, &mut entered.broken).await?
        {
            for entry in page {
                if entry.target.is_directory() {
                    entered.children.push(Node {
                        path: node.path.join(&entry.name),
                        inode: entry.target,
                        depth: node.depth + 1,
                        sum: Arc::default(),
                        above: Some(node.sum.clone()),
                    });
                } else if let Some(found) = &entry.metadata {
                    node.sum.count(found);
                }
            }
        }
        Ok(entered)
    }

    async fn leave(&self, node: &Node, _: bool) -> Outcome {
        if let Some(above) = &node.above {
            above.add(&node.sum);
        }
        if node.depth > self.depth_max { Ok(()) } else { self.printer().print(&node.path, &node.sum) }
    }
}

impl Printer {
    fn print(&mut self, path: &TreePath, sum: &Sum) -> Outcome {
        let bytes = sum.bytes.load(Relaxed);
        let path = path.to_bytes();
        if self.json {
            let row = JsonSum {
                path: JsonPath::of(&path),
                bytes,
                size: bytes,
                files: sum.files.load(Relaxed),
                links: sum.links.load(Relaxed),
                directories: sum.directories.load(Relaxed),
            };
            return self.out.json_row(&row);
        }
        let size = if self.human { crate::output::size(bytes) } else { bytes.to_string() };
        self.out.named_line(&format!("{size}\t"), &path, None, b"")
    }
}
