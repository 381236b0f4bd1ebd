//! `stat`: prints everything about an inode: the policies of a directory, how a file is stored.

mod summary;

use clap::Args;
use eggs_client::{Metadata, Piece, Span, View};
use eggs_proto::policy::{class_name, layout_name};
use eggs_proto::{BlockServiceId, InodeType};
use eggs_trees::path::escape;
use eggs_trees::policy::{self, Line};
use eggs_trees::{ClusterPath, Details, Disks, Inspection, KeptUntil, ObjectVersion, Trees, glob, times};
use serde_json::{Value, json};

use crate::args::{AtArg, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::object_versions::JsonObjectVersion;
use crate::output::{JsonLink, device, extend, hex, json_crc, json_time, known, octal, with_path};
use crate::spans::{disk_message, json_piece, json_span, piece_line};

/// Print the size, dates, owner and safety of files and directories
///
/// On a terminal, prints a summary that includes the number of versions, and the failures that a file's contents
/// survive. --blocks adds the internals, which are all that is printed to a pipe:
///
/// The inode, type and modification time; for directories also the parent, the shard and the policies; for
/// files the size, the CRCs, and the spans with their blocks, each with its disk. A span with two blocks on
/// one disk or in one failure domain is marked "crowded", or "exposed" if it would be lost with that domain.
/// Symbolic links are not followed. A file that shares contents also has pieces: ranges of other files, of
/// its own spans, or holes.
#[derive(Debug, Args)]
pub struct StatArgs {
    /// On a terminal, also print the internals, such as the blocks of a file and their disks
    #[arg(long)]
    blocks: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    json: JsonFlag,
    /// Files and directories; with --json one is an object, several are an array
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

/// Everything that `stat` prints about one path.
#[derive(Debug)]
struct InodeDescription {
    path: ClusterPath,
    metadata: Metadata,
    details: Details,
    pieces: Vec<Piece>,
    object: ObjectVersion,
    /// How long the file is retained, if it no longer exists.
    kept: Option<String>,
    /// Whether this describes the inode at a past instant (`--at`).
    is_past: bool,
}

impl StatArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let trees = context.trees().await?;
        let out = &context.out;
        let mut documents = Vec::new();
        let view = self.at.view(context, &self.paths).await?;
        let paths = glob::expand(&view, &self.paths).await?;
        for (index, path) in paths.iter().enumerate() {
            let Some(found) = out.note(describe(&trees, &view, path).await)? else { continue };
            if self.json.json {
                documents.push(json(&found));
                continue;
            }
            if index > 0 {
                out.line("")?;
            }
            if !out.is_terminal() {
                out.line(text(&found))?;
                continue;
            }
            out.facts(&summary::facts(&trees, &view, &found).await)?;
            if self.blocks {
                out.line(format_args!("\n{}", text(&found)))?;
            }
        }
        if self.json.json {
            // A glob pattern produces a JSON array, even with a single match.
            let is_one = paths.len() == 1 && paths == self.paths;
            match documents.as_slice() {
                [one] if is_one => out.json(one)?,
                [] if is_one => {}
                all => out.json(&all)?,
            }
        }
        Ok(())
    }
}

async fn describe(trees: &Trees, view: &View, path: &ClusterPath) -> Outcome<InodeDescription> {
    let Inspection { metadata, details, pieces, object, .. } = trees.inspect(view, path).await?;
    let is_past = !view.time().is_unset();
    let kept = if is_past { trees.kept_until(path, view.time()).await?.map(kept_message) } else { None };
    Ok(InodeDescription { path: path.clone(), metadata, details, pieces, object, kept, is_past })
}

fn kept_message(kept: KeptUntil) -> String {
    match kept {
        KeptUntil::Expired => "no longer: it may be removed at any time".to_owned(),
        KeptUntil::Forever => "forever".to_owned(),
        KeptUntil::Time(until) => format!("until {}", times::rfc3339(until)),
        KeptUntil::SnapshotEnds(name) => format!("by snapshot {}", escape(name.as_bytes())),
    }
}

/// Formats the description as `key=value` lines. Scripts rely on the order of the first four lines.
fn text(found: &InodeDescription) -> String {
    let metadata = &found.metadata;
    let told = |attribute: String| known(metadata, attribute).unwrap_or_else(|| "unknown".to_owned());
    // The modification time that a directory had before its last change is not recorded.
    let mtime = if found.is_past && metadata.is_directory() && metadata.mtime.is_unset() {
        "unknown".to_owned()
    } else {
        told(metadata.mtime.0.cast_signed().to_string())
    };
    let mut lines = vec![
        format!("inode={}", metadata.inode),
        format!("type={}", metadata.inode.type_name()),
        format!("mtime={mtime}"),
    ];
    match (metadata.kind, metadata.parent) {
        (InodeType::Directory, Some(parent)) => lines.push(format!("parent={parent}")),
        (InodeType::Directory, None) => {}
        _ => lines.push(format!("size={}", metadata.size)),
    }
    if let Some(anchor) = metadata.anchor() {
        lines.extend([format!("links={}", metadata.links()), format!("anchor={anchor}")]);
    }
    if let Some(kept) = &found.kept {
        lines.push(format!("kept={kept}"));
    }
    lines.extend(object_lines(&found.object));
    lines.push(format!("mode={}", told(octal(metadata.mode))));
    lines.push(format!("uid={}", told(metadata.uid.to_string())));
    lines.push(format!("gid={}", told(metadata.gid.to_string())));
    lines.push(format!("created={}", metadata.created_at.0));
    if let Some(crc) = metadata.crc {
        lines.push(format!("crc={crc:#010x}"));
    }
    if let Some([major, minor]) = device(metadata) {
        lines.push(format!("device={major}:{minor}"));
    }
    for (name, value) in known(metadata, &metadata.stored_xattrs()).into_iter().flatten() {
        lines.push(format!("xattr.{}={}", escape(name), escape(value)));
    }
    match &found.details {
        Details::Directory(found) => {
            lines.push(format!("shard={}", metadata.inode.shard()));
            for Line { name, text, is_own: own, .. } in policy::lines(found) {
                lines.push(format!("policy.{name}={text}{}", if own { "" } else { " (inherited)" }));
            }
        }
        Details::File(spans, disks) => {
            lines.extend(found.pieces.iter().map(|piece| piece_line(metadata.inode, piece)));
            lines.push(format!("spans={}", spans.len()));
            lines.extend(spans.iter().flat_map(|span| span_lines(span, disks)));
        }
        Details::Symlink(target) => lines.push(format!("target={}", escape(target))),
    }
    lines.join("\n")
}

fn object_lines(object: &ObjectVersion) -> impl Iterator<Item = String> {
    let id = object.id.as_ref().map(|id| format!("version_id={id}"));
    let lock = object.locked_until.map(|until| format!("locked_until={}", times::rfc3339(until)));
    let hold = object.has_legal_hold.then(|| "legal_hold=on".to_owned());
    [id, lock, hold].into_iter().flatten()
}

fn span_lines(span: &Span, disks: &Disks) -> Vec<String> {
    let mut first = format!(
        "span offset={} size={} crc={:#010x} class={}",
        span.offset,
        span.size,
        span.crc,
        class_name(span.storage_class)
    );
    let Some(blocks) = &span.blocks else { return vec![first] };
    first += &format!(
        " layout={} stripes={} cell={}",
        layout_name(blocks.data, blocks.parity),
        blocks.stripes,
        blocks.cell_size
    );
    if let Some((word, why)) = disks.word(blocks).zip(disks.under_spread(blocks)) {
        first += &format!(" {word} ({why})");
    }
    let block = |(index, block): (usize, &eggs_proto::pb::Block)| {
        format!(
            "  block={index} id={:#018x} service={} crc={:#010x}{}",
            block.block,
            BlockServiceId(block.block_service),
            block.crc,
            disk_message(disks, block.block_service)
        )
    };
    let copy = span
        .copy_block()
        .map(|copy| format!("  copy id={:#018x}{}", copy.block, disk_message(disks, copy.block_service)));
    std::iter::once(first).chain(blocks.blocks.iter().enumerate().map(block)).chain(copy).collect()
}

fn json(found: &InodeDescription) -> Value {
    let metadata = &found.metadata;
    let mut document = json!({
        "inode": metadata.inode.to_string(),
        "type": metadata.inode.type_name(),
        "mtime_ns": known(metadata, metadata.mtime.0.cast_signed()).unwrap_or(0),
        "mtime": known(metadata, metadata.mtime).and_then(json_time),
        "created_at_ns": metadata.created_at.0,
        "created_at": json_time(metadata.created_at),
        "mode": known(metadata, octal(metadata.mode)),
        "uid": known(metadata, metadata.uid),
        "gid": known(metadata, metadata.gid),
        "xattrs": known(metadata, metadata.stored_xattrs()).map(|xattrs| xattrs.iter().map(|(name, value)| json!({
            "name_hex": hex(name),
            "value_hex": hex(value),
        })).collect::<Vec<_>>()),
    });
    if let Some(anchor) = metadata.anchor() {
        extend(&mut document, json!({ "links": metadata.links(), "anchor": anchor.to_string() }));
    }
    if let Some(kept) = &found.kept {
        document["kept"] = kept.as_str().into();
    }
    extend(&mut document, json!(JsonObjectVersion::of(&found.object)));
    if let Some(crc) = metadata.crc {
        document["crc"] = json_crc(crc).into();
    }
    if let Some(numbers) = device(metadata) {
        document["device"] = json!(numbers);
    }
    match &found.details {
        Details::Directory(found) => {
            document["parent"] = metadata.parent.map(|parent| parent.to_string()).into();
            document["shard"] = metadata.inode.shard().0.into();
            document["policies"] =
                json!({ "own": policy::json(&found.own), "effective": policy::json(&found.effective) });
        }
        Details::File(spans, disks) => {
            document["size"] = metadata.size.into();
            if !found.pieces.is_empty() {
                document["pieces"] =
                    found.pieces.iter().map(|piece| json_piece(metadata.inode, piece)).collect();
            }
            document["spans"] = spans.iter().map(|span| json_span(span, disks)).collect();
        }
        Details::Symlink(target) => {
            document["size"] = metadata.size.into();
            extend(&mut document, json!(JsonLink::of(target)));
        }
    }
    with_path(found.path.as_bytes(), document)
}

#[cfg(test)]
mod tests {
    use eggs_proto::Time;

    use super::*;
    use eggs_client::{DirectoryPolicies, Policies};
    use eggs_proto::pb::{Block, BlockServiceInfo, Blocks, ClusterMapReply, StripePolicy};
    use eggs_proto::{Device, InodeId, ShardId};

    fn found(kind: InodeType, details: Details) -> InodeDescription {
        let file = kind != InodeType::Directory;
        InodeDescription {
            is_past: true,
            path: ClusterPath::parse(b"/x").unwrap(),
            metadata: Metadata {
                inode: InodeId::new(kind, ShardId(1), 3),
                kind,
                size: 22,
                created_at: Time(84_558_235_023_282_000),
                mtime: Time(84_558_235_023_282_121),
                atime: Time(1),
                changed_at: Time(1),
                born_at: Time::ZERO,
                identity: 3,
                mode: 0o644,
                uid: 1,
                gid: 2,
                crc: file.then_some(0xabc),
                parent: (!file).then_some(InodeId::ROOT),
                xattrs: Vec::new(),
                policies: None,
                device: Device::default(),
                is_later: false,
            },
            details,
            pieces: Vec::new(),
            object: ObjectVersion::default(),
            kept: None,
        }
    }

    fn spans() -> Vec<Span> {
        let block = |n: u64| Block { block_service: n, block: n + 0x10, crc: 7, cell_crcs: vec![7] };
        vec![
            Span { offset: 0, size: 5, crc: 1, storage_class: 1, inline: "hello".into(), blocks: None },
            Span {
                offset: 5,
                size: 7,
                crc: 2,
                storage_class: 3,
                inline: Default::default(),
                blocks: Some(Blocks {
                    data: 1,
                    parity: 1,
                    stripes: 1,
                    cell_size: 4096,
                    blocks: vec![block(1), block(2)],
                    copy: None,
                    fit: 0,
                }),
            },
            Span { offset: 12, size: 10, crc: 3, storage_class: 0, inline: Default::default(), blocks: None },
        ]
    }

    /// Returns a disk map that contains only one of the two disks used by `spans`.
    fn disks() -> Disks {
        let disk = BlockServiceInfo {
            id: 1,
            failure_domain: "rack".into(),
            address: "h:1".into(),
            path: "/d".into(),
            flags: 2,
            ..BlockServiceInfo::default()
        };
        Disks::of(ClusterMapReply { block_services: vec![disk], ..ClusterMapReply::default() })
    }

    #[test]
    fn golden_file() {
        assert_eq!(
            text(&found(InodeType::File, Details::File(spans(), disks()))),
            "inode=0x2020000000000003\n\
             type=FILE\n\
             mtime=84558235023282121\n\
             size=22\n\
             mode=0644\n\
             uid=1\n\
             gid=2\n\
             created=84558235023282000\n\
             crc=0x00000abc\n\
             spans=3\n\
             span offset=0 size=5 crc=0x00000001 class=INLINE\n\
             span offset=5 size=7 crc=0x00000002 class=FLASH layout=mirror2 stripes=1 cell=4096\n  \
               block=0 id=0x0000000000000011 service=0x0000000000000001 crc=0x00000007 domain=rack address=h:1 path=/d flags=NO_WRITE\n  \
               block=1 id=0x0000000000000012 service=0x0000000000000002 crc=0x00000007 (not in the cluster)\n\
             span offset=12 size=10 crc=0x00000003 class=EMPTY"
        );
    }

    #[test]
    fn golden_directory() {
        let own = Policies { stripe: Some(StripePolicy { cell_size: 8192 }), ..Policies::default() };
        let effective = eggs_proto::policy::inherit(own.clone(), &eggs_proto::policy::defaults());
        let details = Details::Directory(Box::new(DirectoryPolicies { own, effective }));
        assert_eq!(
            text(&found(InodeType::Directory, details)),
            "inode=0x0020000000000003\n\
             type=DIRECTORY\n\
             mtime=84558235023282121\n\
             parent=0x0020000000000000\n\
             mode=0644\n\
             uid=1\n\
             gid=2\n\
             created=84558235023282000\n\
             shard=1\n\
             policy.snapshot=all (inherited)\n\
             policy.span=4K:inline,64K:mirror3,64M:4+2 (inherited)\n\
             policy.block=FLASH (inherited)\n\
             policy.stripe=8K"
        );
    }

    #[test]
    fn version_id_and_lock_are_shown() {
        let mut found = found(InodeType::File, Details::File(Vec::new(), Disks::default()));
        found.object.id = Some("null".to_owned());
        found.object.locked_until = Some(Time(84_558_235_023_282_121));
        found.object.has_legal_hold = true;
        let text = text(&found);
        assert!(text.contains("\nversion_id=null\nlocked_until=1972-09-05T16:23:55"), "{text}");
        assert!(text.contains("\nlegal_hold=on\n"), "{text}");
        let json = json(&found);
        assert_eq!(json["version_id"], "null");
        assert_eq!(json["locked_until_ns"], 84_558_235_023_282_121_u64);
        assert_eq!(json["legal_hold"], true);
    }

    #[test]
    fn attributes_newer_than_the_requested_time_are_not_shown() {
        let mut found = found(InodeType::File, Details::File(Vec::new(), Disks::default()));
        found.metadata.is_later = true;
        let text = text(&found);
        for line in ["mtime=unknown", "size=22", "mode=unknown", "uid=unknown", "crc=0x00000abc"] {
            assert!(text.lines().any(|found| found == line), "no {line} in {text}");
        }
        let json = json(&found);
        assert!(json["mode"].is_null() && json["mtime"].is_null() && json["xattrs"].is_null(), "{json}");
    }

    #[test]
    fn past_mtime_of_changed_directory_is_unknown() {
        let policies = DirectoryPolicies { own: Policies::default(), effective: Policies::default() };
        let mut found = found(InodeType::Directory, Details::Directory(Box::new(policies)));
        found.metadata.mtime = Time::ZERO;
        let text = text(&found);
        assert!(text.lines().any(|line| line == "mtime=unknown"), "{text}");
        assert!(json(&found)["mtime"].is_null());
    }

    #[test]
    fn golden_json() {
        let document = json(&found(InodeType::File, Details::File(spans()[1..2].to_vec(), disks())));
        let expected = json!({
            "path": "/x",
            "inode": "0x2020000000000003",
            "type": "FILE",
            "mtime_ns": 84_558_235_023_282_121_i64,
            "mtime": "1972-09-05T16:23:55.023282121Z",
            "created_at_ns": 84_558_235_023_282_000_u64,
            "created_at": "1972-09-05T16:23:55.023282000Z",
            "mode": "0644",
            "uid": 1,
            "gid": 2,
            "xattrs": [],
            "crc": "0x00000abc",
            "size": 22,
            "spans": [{
                "offset": 5,
                "size": 7,
                "crc": "0x00000002",
                "storage_class": 3,
                "class": "FLASH",
                "data": 1,
                "parity": 1,
                "stripes": 1,
                "cell_size": 4096,
                "under_spread": false,
                "under_spread_why": null,
                "spread": "well",
                "blocks": [
                    {
                        "id": "0x0000000000000011",
                        "block_service": "0x0000000000000001",
                        "crc": "0x00000007",
                        "address": "h:1",
                        "failure_domain": "rack",
                        "path": "/d",
                        "flags": ["NO_WRITE"],
                    },
                    {
                        "id": "0x0000000000000012",
                        "block_service": "0x0000000000000002",
                        "crc": "0x00000007",
                        "address": null,
                        "failure_domain": null,
                        "path": null,
                        "flags": null,
                    },
                ],
            }],
        });
        assert_eq!(document, expected);
        let link = json(&found(InodeType::Symlink, Details::Symlink(b"t\xff".to_vec().into())));
        assert_eq!(link["target_hex"], "74ff");
        assert_eq!(link["type"], "SYMLINK");
    }
}
