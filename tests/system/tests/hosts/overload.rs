//! Checks that overload slows bulk writers down, and that no client fails (CL-35). `EGGS_TEST_FILES` makes
//! the load last longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use eggs_client::{Client, ListOptions, SmallFile};
use eggs_tests::{Up, bytes, runtime, scratch, sized};

const WRITERS: u64 = 12;
/// Number of files per call, enough to fill all the requests that one call has in flight.
const FILES_IN_CALL: u64 = 2048;
const FILE_BYTES: usize = 100;
/// Pause between the requests of the reader and of the small writer.
const PAUSE: Duration = Duration::from_millis(10);

#[test]
fn many_bulk_writers_all_succeed_beside_a_reader_and_a_small_writer() {
    let calls = (sized("EGGS_TEST_FILES", 0) / WRITERS / FILES_IN_CALL).max(1);
    let folder = scratch();
    let runtime = runtime();
    let up = Up::start_with(&folder.path().join("data"), &["--replicas", "3"]);
    up.ctl().ok("mkdir -p --spread /bulk");
    runtime.block_on(async {
        let client = up.client().await;
        client.make("/small").directory().await.unwrap();
        client.make("/read").file(bytes(FILE_BYTES, 0)).await.unwrap();
        let done = Arc::new(AtomicBool::new(false));
        let reader = tokio::spawn(read(client.clone(), Arc::clone(&done)));
        let small_writer = tokio::spawn(write_small(client.clone(), Arc::clone(&done)));
        let mut writers = Vec::new();
        for writer in 0..WRITERS {
            writers.push(tokio::spawn(write_bulk(up.client().await, writer, calls)));
        }
        for writer in writers {
            writer.await.unwrap();
        }
        done.store(true, Ordering::Relaxed);
        reader.await.unwrap();
        let written = small_writer.await.unwrap();
        assert_eq!(count(&client, "/small").await, written);
        for writer in 0..WRITERS {
            assert_eq!(count(&client, &format!("/bulk/{writer}")).await, calls * FILES_IN_CALL);
        }
    });
    up.stop();
}

/// Writes files in bulk. Replacing is not allowed, so a request that was executed twice would be refused.
async fn write_bulk(client: Client, writer: u64, calls: u64) {
    let path = format!("/bulk/{writer}");
    client.make(&path).directory().await.unwrap();
    let directory = client.directory(&path).await.unwrap();
    let file = |number: u64| SmallFile {
        name: format!("file-{number}").into(),
        contents: bytes(FILE_BYTES, number).into(),
        ..SmallFile::default()
    };
    for first in (0..calls).map(|call| call * FILES_IN_CALL) {
        for answer in directory.put_many((first..first + FILES_IN_CALL).map(file).collect()).await {
            answer.unwrap();
        }
    }
}

async fn read(client: Client, done: Arc<AtomicBool>) {
    while !done.load(Ordering::Relaxed) {
        let file = client.open("/read").await.unwrap();
        assert!(file.read_all(1 << 20).await.unwrap() == bytes(FILE_BYTES, 0));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns how many files it has made.
async fn write_small(client: Client, done: Arc<AtomicBool>) -> u64 {
    let mut written = 0;
    while !done.load(Ordering::Relaxed) {
        client.make(format!("/small/{written}")).file("small").await.unwrap();
        written += 1;
        tokio::time::sleep(PAUSE).await;
    }
    written
}

async fn count(client: &Client, path: &str) -> u64 {
    let listing = client.list(path, ListOptions::default()).await.unwrap();
    listing.all().await.unwrap().len() as u64
}
