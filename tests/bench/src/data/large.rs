//! Writes a 1 GiB file, reads it, and reads it again with as many disks missing as its erasure code
//! tolerates.

use anyhow::{Result, ensure};
use bytes::Bytes;
use eggs_client::{Client, CreateOptions};

use super::{Code, coded_directory, costed, raw, take_disks};
use crate::Setup;
use crate::cluster::Cluster;
use crate::report::Report;

pub const GIB: u64 = 1 << 30;
const SPAN_BYTES: u32 = 64 << 20;

/// The erasure codes to measure, each with the suffix for its row names.
const CODES: [(Code, &str); 2] = [(Code { data: 4, parity: 2 }, ""), (Code { data: 10, parity: 4 }, "_10_4")];

pub async fn run(setup: &Setup, report: &mut Report, random: &Bytes) -> Result<()> {
    for (code, suffix) in CODES {
        let rows = [
            "put_1gib#",
            "put_1gib#_written",
            "put_1gib#_fsyncs",
            "get_1gib#",
            "get_1gib#_degraded",
            "degraded_ratio#",
        ];
        let rows = rows.map(|row| row.replace('#', suffix));
        if !setup.wants_any(&rows) {
            continue;
        }
        let blocks = code.data + code.parity;
        let mut puts = Vec::new();
        let mut gets = Vec::new();
        let mut degraded = Vec::new();
        let mut written = Vec::new();
        let mut fsyncs = Vec::new();
        let mut ratio = Vec::new();
        let cluster = Cluster::start_with_disks(&setup.eggsctl, &setup.scratch.fresh("cluster")?, blocks)?;
        setup.settle(&cluster).await;
        let client = cluster.client().await?;
        let directory = "/bench-large";
        coded_directory(&client, directory, code, SPAN_BYTES).await?;
        let options = CreateOptions { size_hint: Some(GIB), ..CreateOptions::default() };
        for run in 0..setup.runs {
            setup.turn.pass().await;
            let path = format!("{directory}/file-{run}");
            let cost = costed(&cluster, async || put(&client, &path, GIB, random, &options).await).await?;
            puts.push(cost.throughput(GIB));
            written.push((cost.written / GIB as f64).into());
            fsyncs.push(cost.fsyncs.into());
            let cost = costed(&cluster, async || get(&client, &path).await).await?;
            gets.push(cost.throughput(GIB));
        }
        take_disks(setup, &client, 0..code.parity).await?;
        for run in 0..setup.runs {
            setup.turn.pass().await;
            let path = format!("{directory}/file-{run}");
            let cost = costed(&cluster, async || get(&client, &path).await).await?;
            degraded.push(cost.throughput(GIB));
            ratio.push((degraded[run as usize].value / gets[run as usize].value).into());
        }
        client.close().await;
        setup.stop(cluster).await;
        let [put_row, written_row, fsyncs_row, get_row, degraded_row, ratio_row] = rows;
        report.row(put_row, 1, "MB/s", &puts);
        report.row(written_row, 1, "B/B", &written);
        report.row(fsyncs_row, 1, "/file", &fsyncs);
        report.row(get_row, 1, "MB/s", &gets);
        report.row(degraded_row, 1, "MB/s", &degraded);
        report.row(ratio_row, 1, "of whole", &ratio);
    }
    Ok(())
}

/// Writes a file of `total` bytes from memory.
pub async fn put(
    client: &Client,
    path: &str,
    total: u64,
    random: &Bytes,
    options: &CreateOptions,
) -> Result<()> {
    let mut writer = client.make(path).options(options).writer().await?;
    for chunk in raw::chunks(total, random) {
        writer.write(&chunk).await?;
    }
    let published = writer.finish().await?;
    ensure!(published.size == total, "{path} has {} bytes", published.size);
    Ok(())
}

/// Reads a whole file and checks it against the CRC it was published with.
pub async fn get(client: &Client, path: &str) -> Result<()> {
    let reader = client.open(path).await?;
    let mut stream = reader.stream(0);
    let mut crc = crc32fast::Hasher::new();
    let mut length = 0;
    while let Some(bytes) = stream.next().await? {
        crc.update(&bytes);
        length += bytes.len() as u64;
    }
    ensure!(length == reader.size(), "{path}: {length} bytes came");
    ensure!(reader.metadata().crc == Some(crc.finalize()), "{path}: not what went in");
    Ok(())
}
