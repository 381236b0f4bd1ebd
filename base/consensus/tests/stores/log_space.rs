//! Tests the size of the log when many groups each write a little, so that no single group's log is long
//! enough to be truncated.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_consensus::{Event, GroupId, Options, Role, spawn};
use eggs_machine::{Machine, Outcome, Table, TableError, Tx};
use eggs_proto::{SessionId, StoreId, Time};
use tokio::sync::mpsc;

const GROUPS: u16 = 256;
const COMMAND_BYTES: usize = 32 << 10;
/// Number of commands per group. Each group writes less than the 4 MiB at which its log would be truncated.
const ROUNDS: usize = 64;
/// Number of groups that are written to concurrently.
const WRITERS: usize = 16;
/// The log's limit of 256 MiB, plus a margin for what is written while space is being reclaimed. The test's
/// writers wait while the log is larger.
const LOG_BYTES_MAX: u64 = 352 << 20;
const TOO_LONG: Duration = Duration::from_secs(120);

/// A state machine that counts its commands.
pub struct Count;

impl Machine for Count {
    type Effect = ();

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        _time: Time,
        _command: &[u8],
    ) -> Result<Outcome<()>, TableError> {
        let count = tx.get(b"count")?.map_or(0, |count| count.len()) + 1;
        tx.put(&b"count"[..], vec![0; count])?;
        Ok(Outcome { reply: Bytes::new(), effects: Vec::new() })
    }
}

/// Returns incompressible bytes.
fn noise(bytes: usize) -> Bytes {
    let mut state = 1u64;
    let next = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(next).take(bytes / 8).flatten().collect()
}

fn log_bytes(directory: &Path) -> u64 {
    let files = fs::read_dir(directory.join("log")).unwrap();
    // A file may be removed concurrently.
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

#[tokio::test]
async fn log_stays_bounded_with_many_slow_groups() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options {
        name: "test",
        directory: directory.path().to_owned(),
        store: StoreId(7),
        lease: false,
        snapshot_bytes_per_second: 64 << 20,
    };
    let (sender, mut events) = mpsc::unbounded_channel();
    let (handle, runner) = spawn(&options, |_| Some(Count), move |event| drop(sender.send(event))).unwrap();
    handle.found((0..GROUPS).map(|group| (GroupId(group), vec![StoreId(7)])).collect());
    let mut led = 0;
    while led < GROUPS {
        led += u16::from(matches!(events.recv().await.unwrap(), Event::Role(_, Role::Leader { .. })));
    }
    let noise = noise(usize::from(GROUPS) * COMMAND_BYTES);
    let mut longest = 0;
    let groups: Vec<u16> = (0..GROUPS).collect();
    for _ in 0..ROUNDS {
        for groups in groups.chunks(WRITERS) {
            let writes = groups.iter().map(|&group| {
                let from = usize::from(group) * COMMAND_BYTES;
                let command = noise.slice(from..from + COMMAND_BYTES);
                handle.write(GroupId(group), SessionId(0), 0, move |_, _| Ok(command))
            });
            for written in futures_util::future::join_all(writes).await {
                written.unwrap();
            }
        }
        let (mut now, began) = (log_bytes(directory.path()), Instant::now());
        longest = longest.max(now);
        while now > LOG_BYTES_MAX {
            assert!(began.elapsed() < TOO_LONG, "the log stays at {} MiB", now >> 20);
            tokio::time::sleep(Duration::from_millis(20)).await;
            now = log_bytes(directory.path());
        }
    }
    let written = usize::from(GROUPS) * COMMAND_BYTES * ROUNDS;
    println!("{} MiB written, the log took up to {} MiB", written >> 20, longest >> 20);
    runner.stop();
}
