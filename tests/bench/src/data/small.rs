//! Batched writes and reads of many equally sized files: 10,000 of 1 KiB, 2,000 of 64 KiB or 1,000 of 1 MiB,
//! repeated for the duration of a run.

use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use eggs_client::{Client, Directory, Replace, SmallFile};
use eggs_proto::InodeId;

use super::costed;
use crate::Setup;
use crate::load::{new_directory, put_many};
use crate::report::{Report, Sample};

/// Number of files passed to the library in one call.
const FILES_PER_CALL: usize = 1000;

struct SmallFileCase {
    files: usize,
    bytes: usize,
    /// The size as it appears in row names.
    size: &'static str,
}

const ROWS: [SmallFileCase; 3] = [
    SmallFileCase { files: 10_000, bytes: 1 << 10, size: "1k" },
    SmallFileCase { files: 2_000, bytes: 64 << 10, size: "64k" },
    SmallFileCase { files: 1_000, bytes: 1 << 20, size: "1m" },
];

impl SmallFileCase {
    fn names(&self) -> [String; 4] {
        let put = format!("put_{}", self.size);
        let get = format!("get_{}", self.size);
        [put.clone(), format!("{put}_fsyncs"), format!("{put}_written"), get]
    }
}

pub async fn run(setup: &Setup, report: &mut Report, random: &Bytes) -> Result<()> {
    let wanted: Vec<SmallFileCase> = ROWS.into_iter().filter(|rows| setup.wants_any(&rows.names())).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let cluster = setup.cluster()?;
    setup.settle(&cluster).await;
    let client = cluster.client().await?;
    for rows in wanted {
        let [mut puts, mut gets, mut fsyncs, mut written]: [Vec<Sample>; 4] = Default::default();
        for run in 0..setup.runs {
            setup.turn.pass().await;
            let mut inodes = Vec::new();
            let mut files = 0;
            let cost = costed(&cluster, async || {
                let began = Instant::now();
                while files == 0 || began.elapsed() < setup.run_time {
                    let directory =
                        new_directory(&client, &format!("/bench-put_{}-{run}-{files}", rows.size)).await?;
                    inodes = put(&directory, &rows, random).await?;
                    files += rows.files;
                }
                Ok(())
            });
            let cost = cost.await?;
            puts.push(cost.rate(files as f64));
            fsyncs.push((cost.fsyncs / files as f64).into());
            written.push((cost.written / (files * rows.bytes) as f64).into());
            files = 0;
            let cost = costed(&cluster, async || {
                let began = Instant::now();
                while files == 0 || began.elapsed() < setup.run_time {
                    get(&client, &rows, random, &inodes).await?;
                    files += rows.files;
                }
                Ok(())
            });
            let cost = cost.await?;
            gets.push(cost.rate(files as f64));
        }
        let [put_row, fsyncs_row, written_row, get_row] = rows.names();
        report.row(put_row, 1, "files/s", &puts);
        report.row(fsyncs_row, 1, "/file", &fsyncs);
        report.row(written_row, 1, "B/B", &written);
        report.row(get_row, 1, "files/s", &gets);
    }
    client.close().await;
    setup.stop(cluster).await;
    Ok(())
}

fn contents(rows: &SmallFileCase, random: &Bytes, n: usize) -> Bytes {
    let at = n * rows.bytes % (random.len() - rows.bytes);
    random.slice(at..at + rows.bytes)
}

async fn put(directory: &Directory, rows: &SmallFileCase, random: &Bytes) -> Result<Vec<InodeId>> {
    let mut inodes = Vec::with_capacity(rows.files);
    let all: Vec<usize> = (0..rows.files).collect();
    for call in all.chunks(FILES_PER_CALL) {
        let file = |&n: &usize| SmallFile {
            name: format!("file-{n}").into(),
            contents: contents(rows, random, n),
            attributes: None,
            replace: Replace::Refuse,
        };
        inodes.extend(put_many(directory, call.iter().map(file)).await?);
    }
    Ok(inodes)
}

async fn get(client: &Client, rows: &SmallFileCase, random: &Bytes, inodes: &[InodeId]) -> Result<()> {
    let mut reader = client.read_many(inodes.iter().copied());
    let mut n = 0;
    while let Some(file) = reader.next().await {
        let right = file?.contents.is_some_and(|bytes| bytes == contents(rows, random, n));
        ensure!(right, "file-{n}: not what went in");
        n += 1;
    }
    ensure!(n == rows.files, "{n} files came");
    Ok(())
}
