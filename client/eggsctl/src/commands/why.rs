//! `why`: reads a file and explains which hosts were contacted, where each block came from, what was rebuilt,
//! and how long it took.

use std::time::Duration;

use clap::Args;
use eggs_client::{Client, Explanation, FetchEnd, FetchTold, Hop, Piece, Span};
use eggs_proto::Time;
use eggs_proto::policy::{class_name, layout_name as layout};
use eggs_trees::{About, ClusterPath, Disks, glob, rebuilt_blocks, sizes};
use serde_json::{Value, json};

use crate::args::JsonFlag;
use crate::context::{CommandContext, failure};
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::InMount;
use crate::output::{Out, count, extend, json_crc, size, with_path};
use crate::spans::{disk_message, json_block, json_piece, json_span, piece_line};

/// Read a file and explain how the read was served
///
/// Prints which hosts were contacted to resolve the path, and how long each took; how the spans are stored;
/// which blocks were fetched, from where, and in how many milliseconds; which blocks were so slow that other
/// blocks were fetched too; which were missing or corrupt; and what was rebuilt from other blocks. The
/// contents are checked and not printed. If the read fails, it is explained up to that point, and the exit
/// code is 1.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  eggsctl why /data/f\n  eggsctl why /data/f --offset 1000000 --length 4096\n  eggsctl why /data/f --json"
)]
pub struct WhyArgs {
    /// The offset at which to start reading
    #[arg(long, value_name = "BYTES", default_value_t = 0, value_parser = sizes::typed)]
    offset: u64,
    /// How much to read [default: to the end]
    #[arg(long, value_name = "BYTES", value_parser = sizes::typed)]
    length: Option<u64>,
    #[command(flatten)]
    json: JsonFlag,
    /// The file, by its path in the cluster or its absolute path in a mount; with --json a pattern gives an
    /// array
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

impl WhyArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let typed = self.in_cluster(client).await;
        let paths = glob::expand(&client.at(Time::ZERO), std::slice::from_ref(&typed)).await?;
        // Treat the argument as a glob pattern even if it matched only one file.
        let is_pattern = paths != [typed];
        let out = &context.out;
        for path in &paths {
            out.note(self.explain(client, path, is_pattern, out).await)?;
        }
        if self.json.json && is_pattern {
            out.json_end()?;
        }
        Ok(())
    }

    /// Returns the cluster path to explain. If the typed path does not exist in the cluster but lies in a
    /// local mount of it, returns the corresponding cluster path.
    async fn in_cluster(&self, client: &Client) -> ClusterPath {
        let mounted =
            InMount::find(self.path.as_bytes()).filter(|found| found.is_of(&client.options().shuckle));
        match mounted {
            Some(found) if client.resolve(&self.path).await.is_err_and(|error| error.is_not_found()) => {
                found.path
            }
            _ => self.path.clone(),
        }
    }

    async fn explain(&self, client: &Client, path: &ClusterPath, is_pattern: bool, out: &Out) -> Outcome {
        let length = self.length.unwrap_or(u64::MAX);
        let mut told = client.explain(path.as_bytes(), self.offset, length).await.about(path)?;
        let mut pieces = client.pieces(told.metadata.inode).await.about(path)?;
        pieces.retain(|piece| {
            piece.offset < self.offset.saturating_add(length) && self.offset < piece.offset + piece.size
        });
        let disks = Disks::of(std::mem::take(&mut told.map));
        let failed = told.failed.take().map(|error| failure(path, error));
        if failed.is_some() {
            out.fail();
        }
        let range = self.offset..self.offset.saturating_add(length);
        let cached = async { client.open_inode(told.metadata.inode).await?.cached(range).await };
        // Report zero cached bytes if the cache is missing, or answers much more slowly than the cluster did.
        let cached = tokio::time::timeout(Duration::from_secs(2) + 2 * told.read_took, cached);
        let cached = if failed.is_some() {
            0
        } else {
            cached.await.ok().and_then(Result::ok).map_or(0, |found| found.cached)
        };
        if self.json.json {
            let mut document = self.document(path, &told, &pieces, &disks);
            document["read"]["cached_bytes"] = cached.into();
            document["error"] = json!(failed.as_ref().map(CommandFailure::reason));
            if is_pattern { out.json_row(&document)? } else { out.json(&document)? }
        } else {
            out.named_line("", path.as_bytes(), None, b"")?;
            for line in self.lines(&told, &pieces, failed.is_some(), &disks) {
                out.line(line)?;
            }
            if cached > 0 {
                out.line(format_args!("normal reads get {cached} of this data from this host's cache"))?;
            }
        }
        failed.map_or(Ok(()), Err)
    }

    fn lines(&self, told: &Explanation, pieces: &[Piece], failed: bool, disks: &Disks) -> Vec<String> {
        let found = &told.metadata;
        let mut lines = vec![
            format!(
                "inode {}, {} bytes, CRC {:#010x}",
                found.inode,
                found.size,
                found.crc.unwrap_or_default()
            ),
            format!("found in {}", ms(told.resolve_took)),
        ];
        lines.extend(told.resolved.iter().chain(&told.mapped).map(|hop| {
            let host = hop.host.as_deref().map(|host| format!(" ({host})")).unwrap_or_default();
            format!("  {} at {}{host}: {}", hop.group, hop.address, ms(hop.took))
        }));
        lines.extend(pieces.iter().map(|piece| piece_line(found.inode, piece)));
        for span in &told.spans {
            lines.extend(self.span_lines(told, pieces, span, disks));
        }
        let seconds = told.read_took.as_secs_f64();
        let rate = if seconds > 0.0 { told.bytes as f64 / 1e6 / seconds } else { 0.0 };
        let right = match told.crc_right {
            _ if failed => ", then the READ FAILED",
            Some(true) => ", the file's CRC is correct",
            Some(false) => ", THE FILE'S CRC IS WRONG",
            None => "",
        };
        lines.push(format!("{} bytes read in {} ({rate:.0} MB/s){right}", told.bytes, ms(told.read_took)));
        lines
    }

    fn span_lines(&self, told: &Explanation, pieces: &[Piece], span: &Span, disks: &Disks) -> Vec<String> {
        let mut first = format!(
            "span at {}: {} {}, CRC {:#010x}",
            span.offset,
            size(u64::from(span.size)),
            class_name(span.storage_class),
            span.crc
        );
        let Some(blocks) = &span.blocks else { return vec![first] };
        first += &format!(
            ", {}, {} with cells of {}",
            layout(blocks.data, blocks.parity),
            count(blocks.stripes.into(), "stripe", "stripes"),
            size(u64::from(blocks.cell_size))
        );
        if let Some((word, why)) = disks.word(blocks).zip(disks.under_spread(blocks)) {
            first += &format!(", {word}: {why}");
        }
        let mut lines = vec![first];
        for fetch in fetches_of_span(told, span) {
            lines.push(format!(
                "  +{} block {} {}..{} from {}{}: {}",
                ms(fetch.started),
                fetch.index,
                fetch.offset,
                u64::from(fetch.offset) + u64::from(fetch.length),
                fetch.service,
                disk_message(disks, fetch.service.0),
                end_message(fetch)
            ));
        }
        let rebuilt = self.rebuilt(told, pieces, span);
        if !rebuilt.is_empty() {
            let rebuilt: Vec<String> = rebuilt.iter().map(usize::to_string).collect();
            lines.push(format!("  rebuilt from the others: data blocks {}", rebuilt.join(", ")));
        }
        lines
    }

    /// Returns the indexes of the data blocks of `span` that were rebuilt. For a file with shared ranges
    /// (pieces), the cells that were needed are unknown, so only blocks whose fetch did not succeed are
    /// counted.
    fn rebuilt(&self, told: &Explanation, pieces: &[Piece], span: &Span) -> Vec<usize> {
        if pieces.is_empty() {
            return rebuilt_blocks(told, self.offset, span);
        }
        let data = span.blocks.as_ref().map(|blocks| blocks.data as usize).filter(|&data| data > 1);
        let has_failed = |&index: &usize| {
            fetches_of_span(told, span).any(|fetch| fetch.index == index && fetch.end != FetchEnd::Came)
        };
        (0..data.unwrap_or(0)).filter(has_failed).collect()
    }

    fn document(&self, path: &ClusterPath, told: &Explanation, pieces: &[Piece], disks: &Disks) -> Value {
        let spans = told.spans.iter().map(|span| {
            let mut document = json_span(span, disks);
            document["fetches"] = fetches_of_span(told, span).map(|fetch| json_fetch(fetch, disks)).collect();
            if span.blocks.is_some() {
                document["rebuilt"] = json!(self.rebuilt(told, pieces, span));
            }
            document
        });
        let hop = |hop: &Hop| {
            json!({
                "group": hop.group.to_string(),
                "name": hop.group.to_string(),
                "address": *hop.address,
                "host": hop.host,
                "ms": millis(hop.took),
            })
        };
        let document = json!({
            "inode": told.metadata.inode.to_string(),
            "size": told.metadata.size,
            "crc": told.metadata.crc.map(json_crc),
            "resolve": {
                "ms": millis(told.resolve_took),
                "hops": told.resolved.iter().map(hop).collect::<Vec<_>>(),
            },
            "map": { "hops": told.mapped.iter().map(hop).collect::<Vec<_>>() },
            "pieces": pieces.iter().map(|piece| json_piece(told.metadata.inode, piece)).collect::<Vec<_>>(),
            "spans": spans.collect::<Vec<_>>(),
            "read": {
                "offset": self.offset,
                "bytes": told.bytes,
                "ms": millis(told.read_took),
                "crc_right": told.crc_right,
            },
        });
        with_path(path.as_bytes(), document)
    }
}

fn fetches_of_span<'a>(told: &'a Explanation, span: &Span) -> impl Iterator<Item = &'a FetchTold> {
    // Match fetches by block id, because a file can share data of several source files (lenders), whose spans
    // can have the same offset.
    let blocks = span.blocks.iter().flat_map(|all| &all.blocks).map(|block| block.block).collect::<Vec<_>>();
    told.fetches.iter().filter(move |fetch| blocks.contains(&fetch.block.0))
}

fn end_message(fetch: &FetchTold) -> String {
    let late = if fetch.late { ", late: other blocks were requested too" } else { "" };
    let end = match &fetch.end {
        FetchEnd::Came => format!("fetched in {}", ms(fetch.took)),
        FetchEnd::GivenUp => format!("cancelled after {}", ms(fetch.took)),
        FetchEnd::Missing => format!("MISSING, after {}", ms(fetch.took)),
        FetchEnd::Corrupt => format!("CORRUPT, after {}", ms(fetch.took)),
        FetchEnd::Failed(why) => format!("failed after {}: {why}", ms(fetch.took)),
    };
    end + late
}

fn json_fetch(fetch: &FetchTold, disks: &Disks) -> Value {
    let (end, why) = match &fetch.end {
        FetchEnd::Came => ("fetched", None),
        FetchEnd::GivenUp => ("given up", None),
        FetchEnd::Missing => ("missing", None),
        FetchEnd::Corrupt => ("corrupt", None),
        FetchEnd::Failed(why) => ("failed", Some(why.clone())),
    };
    let mut document = json!({
        "index": fetch.index,
        "offset": fetch.offset,
        "length": fetch.length,
        "started_ms": millis(fetch.started),
        "ms": millis(fetch.took),
        "late": fetch.late,
        "end": end,
        "why": why,
    });
    extend(&mut document, json_block(disks, fetch.service.0, fetch.block.0));
    document
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

fn ms(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}
