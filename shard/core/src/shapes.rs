//! Counts spans by how they are spread, and lists the files that have under-spread spans (SH-24, SH-25). A
//! span counts from its certification until its file is purged or loses its writer.
//!
//! The shape of a span depends on the failure domains and drives of its disks. `apply` cannot query the
//! registry, so the leader logs this information and the W row stores it. The N rows hold the counts based on
//! that row, and the U rows list the files. If a disk with blocks moves to another domain, the shard recounts
//! in steps ([`due`]). A shard that already has spans when it reaches level 3 does the same.

use std::collections::BTreeMap;

use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{LEVEL_0_5_0, LEVEL_PLACEHOLDERS};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb, spread};

use crate::cluster::Cluster;
use crate::context::{ApplyContext, OpError, read_meta};
use crate::read::page_limit;
use crate::schema::{self, Key, ShardTable, Subject};

/// The value of [`pb::ShardMetaRow::counted_until`] once the spans of all files are counted.
pub(crate) const ALL: u64 = u64::MAX;

/// Span counts, or changes to span counts.
#[derive(Debug, Default)]
pub(crate) struct SpanCountDeltas(Vec<(Subject, i64)>);

impl SpanCountDeltas {
    /// Adds a span, or subtracts it if `sign` is -1.
    pub fn add(&mut self, span: &pb::Span, domains: &pb::DiskDomains, sign: i64) {
        let shape = spread::shape_on_drives(span, |disk| domains.get(disk), |disk| domains.drive(disk));
        let Some((shape, needed)) = shape else { return };
        for subject in needed.into_iter().map(Subject::Domain).chain([Subject::Shape(shape)]) {
            match self.0.iter_mut().find(|(known, _)| *known == subject) {
                Some((_, spans)) => *spans += sign,
                None => self.0.push((subject, sign)),
            }
        }
    }

    pub fn into_changes(self) -> impl Iterator<Item = (Subject, i64)> {
        self.0.into_iter().filter(|(_, spans)| *spans != 0)
    }
}

/// Returns whether the span count has reached an inode. If so, a file that is not garbage is included in the
/// span counts (N and U rows), and a directory is covered by the policy index (P rows).
pub(crate) fn is_counted(meta: &pb::ShardMetaRow, file: InodeId) -> bool {
    meta.counted_until.is_some_and(|until| file.0 <= until)
}

/// Returns whether a file is published, or has a writer that may publish it.
pub(crate) fn is_published_or_writing(view: &dyn Table, file: InodeId) -> Result<bool, TableError> {
    Ok(view.get(&schema::file_key(file))?.is_some()
        || schema::get::<pb::EdenRow, _>(view, &schema::eden_key(file))?.is_some_and(|row| !row.expired))
}

impl ApplyContext<'_, '_> {
    /// Adds all spans of a file to the counts. A `sign` of -1 subtracts them instead, before the file loses
    /// them.
    pub fn count_file(&mut self, file: InodeId, sign: i64) -> Result<(), TableError> {
        if !is_counted(self.meta(), file) {
            return Ok(());
        }
        let domains = self.domains()?;
        let mut tally = SpanCountDeltas::default();
        self.tx.scan_spans(file, |_, value| {
            tally.add(&schema::decode(value.clone())?, &domains, sign);
            Ok(true)
        })?;
        self.count(file, tally)
    }

    /// Updates the counts when a file gets a new span, or when the span `old` gets different blocks.
    pub fn count_span(
        &mut self,
        file: InodeId,
        old: Option<&pb::Span>,
        new: &pb::Span,
    ) -> Result<(), TableError> {
        if !is_counted(self.meta(), file) || new.blocks.is_none() {
            return Ok(());
        }
        let domains = self.domains()?;
        let mut tally = SpanCountDeltas::default();
        if let Some(old) = old {
            tally.add(old, &domains, -1);
        }
        tally.add(new, &domains, 1);
        self.count(file, tally)
    }

    fn count(&mut self, file: InodeId, tally: SpanCountDeltas) -> Result<(), TableError> {
        for (subject, spans) in tally.into_changes() {
            let files = if subject.is_listed() {
                self.add_to(schema::listed_key(&subject, file), spans, 0)?
            } else {
                0
            };
            self.add_to(schema::count_key(&subject), spans, files)?;
        }
        Ok(())
    }

    /// Updates a count row, which exists only while it counts at least one span. Returns 1 if the row was
    /// created, and -1 if it was deleted.
    fn add_to(&mut self, key: Vec<u8>, spans: i64, files: i64) -> Result<i64, TableError> {
        let old: pb::SpanCountRow = schema::get(&*self.tx, &key)?.unwrap_or_default();
        let spans = old.spans.saturating_add_signed(spans);
        let files = old.files.saturating_add_signed(files);
        match spans {
            0 => self.tx.delete(key)?,
            _ => self.put(key, &pb::SpanCountRow { spans, files })?,
        }
        Ok(i64::from(spans > 0) - i64::from(old.spans > 0))
    }

    fn domains(&self) -> Result<pb::DiskDomains, TableError> {
        Ok(schema::get(&*self.tx, schema::DOMAINS_KEY)?.unwrap_or_default())
    }

    /// Stores the failure domains that the leader has logged. The leader's cluster map may be older than the
    /// previous leader's, so a disk that is missing from the logged domains keeps its old domain while it has
    /// blocks.
    pub fn learn_domains(&mut self, logged: &pb::DiskDomains) -> Result<(), TableError> {
        let hash = logged.digest();
        if !lacks(self.meta(), hash) {
            return Ok(());
        }
        let (known, mut all) = (self.domains()?, logged.iter().collect::<BTreeMap<u64, u64>>());
        for (disk, domain) in known.iter() {
            if !all.contains_key(&disk) && self.tx.has_rows(schema::BLOCKS, disk)? {
                all.insert(disk, domain);
            }
        }
        let drive_of = |disk| if logged.get(disk).is_some() { logged.drive(disk) } else { known.drive(disk) };
        for (&disk, &domain) in &all {
            let has_moved = known.get(disk) != Some(domain) || known.drive(disk) != drive_of(disk);
            if has_moved && self.tx.has_rows(schema::BLOCKS, disk)? {
                self.change_meta().counted_until = None;
            }
        }
        self.change_meta().domains_hash = hash;
        self.put(schema::DOMAINS_KEY.to_vec(), &pb::DiskDomains::from_iter(all).with_drives(drive_of))
    }
}

/// Returns whether a shard counts spans, and uses failure domains other than the ones with this hash.
fn lacks(meta: &pb::ShardMetaRow, hash: u64) -> bool {
    meta.level >= LEVEL_PLACEHOLDERS && meta.domains_hash != hash
}

/// Returns whether the shard can adopt the cluster map's failure domains. Drives need feature level 5, which
/// a shard reaches shortly after the map starts listing them.
fn can_follow(meta: &pb::ShardMetaRow, cluster: &Cluster) -> bool {
    cluster.is_known() && (meta.level >= LEVEL_0_5_0 || cluster.domains.drives.is_empty())
}

/// Returns the failure domains that the leader must log, if the shard is using different ones.
pub(crate) fn new_domains(meta: &pb::ShardMetaRow, cluster: &Cluster) -> Option<pb::DiskDomains> {
    (can_follow(meta, cluster) && lacks(meta, cluster.domains_hash)).then(|| cluster.domains.clone())
}

/// Returns the next command that a leader must log before it can [`report`]. Returns `None` if it can report
/// already, or if no command would help yet.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn due<T: Table + ?Sized>(view: &T, cluster: &Cluster) -> Result<Option<pb::ShardCommand>, TableError> {
    let view: &dyn Table = &ByRef(view);
    let meta = read_meta(view)?;
    if meta.level < LEVEL_PLACEHOLDERS || !can_follow(&meta, cluster) {
        return Ok(None);
    }
    let is_whole = meta.counted_until == Some(ALL);
    let first_count = || view.page(&[schema::COUNT], &prefix_end(&[schema::COUNT]), 1);
    if is_whole && (!lacks(&meta, cluster.domains_hash) || first_count()?.is_empty()) {
        return Ok(None);
    }
    let op = Some(pb::WriteOp { op: Some(Op::CountSpans(pb::CountSpans {})) });
    let step = pb::ChosenOp { op, domains: new_domains(&meta, cluster), ..Default::default() };
    Ok(Some(pb::ShardCommand { ops: vec![step], by: String::new(), reach: None, date: 0 }))
}

/// Returns the counts for the leader's heartbeat. Returns `None` unless they include all files and use the
/// failure domains of `cluster` (SH-25).
///
/// # Errors
/// Fails if the state cannot be read.
pub fn report<T: Table + ?Sized>(view: &T, cluster: &Cluster) -> Result<Option<pb::SpanCounts>, TableError> {
    let view: &dyn Table = &ByRef(view);
    let meta = read_meta(view)?;
    let mut counts = pb::SpanCounts::default();
    // The shard has never placed a block.
    if meta.next_block == 1 {
        return Ok(Some(counts));
    }
    if meta.counted_until != Some(ALL) {
        return Ok(None);
    }
    scan(view, &[schema::COUNT], &prefix_end(&[schema::COUNT]), |key, value| {
        let Some(Key::Count(subject)) = Key::parse(key) else { return Err(not_a_key()) };
        let pb::SpanCountRow { spans, files } = schema::decode(value.clone())?;
        match subject {
            Subject::Shape(shape) => counts.shapes.push(pb::ShapeCount { shape: Some(shape), spans, files }),
            Subject::Domain(domain) => counts.needed.push(pb::DomainFiles { domain, files }),
        }
        Ok(true)
    })?;
    Ok((counts.shapes.is_empty() || meta.domains_hash == cluster.domains_hash).then_some(counts))
}

/// Returns the root's policies for the heartbeat of its shard. See [`pb::SpanCounts::root_policies`].
///
/// # Errors
/// Fails if the state cannot be read.
pub fn root_policies(view: &dyn Table) -> Result<Option<Box<pb::Policies>>, TableError> {
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(InodeId::ROOT))?;
    let Some(pb::Policies { span, block, retention, .. }) = row.and_then(|row| row.policies) else {
        return Ok(None);
    };
    let retention = retention.map(|pb::Retention { tiers, quotas, .. }| pb::Retention {
        tiers,
        quotas,
        ..Default::default()
    });
    Ok(Some(Box::new(pb::Policies { span, block, retention, ..Default::default() })))
}

/// Lists the files with under-spread spans. During a recount, files may be missing or may have different
/// shapes by now.
pub(crate) fn list(view: &dyn Table, op: &pb::ListUnderSpread) -> Result<pb::ListUnderSpreadReply, OpError> {
    let limit = page_limit(op.limit);
    let mut reply = pb::ListUnderSpreadReply::default();
    let subject = Subject::Shape(op.shape.clone().unwrap_or_default());
    let from = after(&schema::listed_key(&subject, InodeId(op.after_file)));
    for (key, _) in view.page(&from, &schema::listed_key(&subject, InodeId(ALL)), limit + 1)? {
        let Some(Key::Listed(_, file)) = Key::parse(&key) else { return Err(not_a_key().into()) };
        reply.files.push(file.0);
    }
    reply.more = reply.files.len() > limit;
    reply.files.truncate(limit);
    Ok(reply)
}

fn not_a_key() -> TableError {
    TableError("a key of the counts of spans is invalid".to_owned())
}
